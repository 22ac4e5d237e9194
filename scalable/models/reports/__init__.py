"""The tables of the nightly reports."""
