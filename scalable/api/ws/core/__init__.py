"""Code shared by the WebSocket endpoints."""
