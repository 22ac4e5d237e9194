"""The load reporter: two Structured Streaming queries over the nodes' load samples."""
