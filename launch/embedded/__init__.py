"""Run PostgreSQL and Valkey as child processes, using builds from conda-forge."""

from launch.embedded.postgres import copy_postgres, embedded_postgres, postgres_url, remove_postgres
from launch.embedded.service import EmbeddedService
from launch.embedded.valkey import embedded_valkey, valkey_url

__all__ = [
    "EmbeddedService",
    "copy_postgres",
    "embedded_postgres",
    "embedded_valkey",
    "postgres_url",
    "remove_postgres",
    "valkey_url",
]
