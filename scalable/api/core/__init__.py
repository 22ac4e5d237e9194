"""Authentication, parsing and error handling shared by the HTTP and WebSocket APIs."""
