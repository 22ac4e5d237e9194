"""Load sampling for the autoscaler."""
