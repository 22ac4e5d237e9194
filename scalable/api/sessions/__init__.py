"""What a node does for a connected client, whichever protocol carries the requests."""
