"""The asyncio producer and its batching."""
