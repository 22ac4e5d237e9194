"""Autoscaling policies and the rules that decide on splits, merges and rebuckets."""
