"""Segment load: rates, history, rollups and hot keys."""
