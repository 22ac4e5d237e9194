"""Autoscaler evaluation and its inputs."""
