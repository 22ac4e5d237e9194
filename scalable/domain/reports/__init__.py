"""The nightly reports: daily load, advice on policies, and capacity."""
