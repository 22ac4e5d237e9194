"""Uvicorn protocol classes with limits for slow and abusive clients."""
