"""The Structured Streaming job that turns load samples into load reports."""
