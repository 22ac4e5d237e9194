"""Thread-safe blocking wrappers around the asyncio producer and consumers."""
