"""Read-only stats for the REST API and Prometheus."""
