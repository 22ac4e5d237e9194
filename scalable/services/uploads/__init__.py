"""Check an uploaded file as a whole, and then store its messages exactly once."""
