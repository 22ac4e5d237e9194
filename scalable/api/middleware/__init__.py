"""Django and ASGI middleware."""
