"""Quotas, message TTL, subscription expiry and disk protection."""
