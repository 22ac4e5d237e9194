"""Topic leadership, consumer sessions and segment assignment."""
