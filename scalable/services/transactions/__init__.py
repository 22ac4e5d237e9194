"""Transactions across segments and topics (PIP-473)."""
