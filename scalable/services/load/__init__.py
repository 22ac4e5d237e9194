"""Segment load reports and load history."""
