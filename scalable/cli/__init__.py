"""The `scalable-topics` command-line tool."""
