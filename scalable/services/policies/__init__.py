"""Settings that topics inherit from their namespace and the server."""
