"""Wire formats shared by the server, the SDK and the Spark jobs."""
