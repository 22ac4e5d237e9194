"""Simulate autoscaling policies against recorded or synthetic load on a virtual clock."""
