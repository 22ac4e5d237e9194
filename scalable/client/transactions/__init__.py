"""Transactions for asyncio, and the state that they share with producers and consumers."""
