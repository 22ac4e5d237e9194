"""Environment variables to remove before starting a Spark process, which needs only the public API."""

WITHHELD = frozenset(
    {
        *("DATABASE_URL", "REDIS_URL"),
        *("PGPASSWORD", "PGPASSFILE", "PGSERVICE", "PGSERVICEFILE"),
        *("PULSAR_URL", "PULSAR_ADMIN_URL", "PULSAR_TOKEN", "PULSAR_TOKEN_FILE"),
        *("PULSAR_TLS_CERT", "PULSAR_TLS_KEY"),
        *("SCALABLE_SECRET_KEY", "SCALABLE_SECRET_KEY_FILE"),
        *("SCALABLE_SECRET_KEY_FALLBACK", "SCALABLE_SECRET_KEY_FALLBACK_FILE"),
        *("SCALABLE_TOKEN_SECRET", "SCALABLE_TOKEN_SECRET_FILE"),
    }
)
"""Secrets, and connection settings that may contain passwords."""
