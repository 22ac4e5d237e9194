"""Cheap password hashing for test processes."""

from django.contrib.auth.hashers import PBKDF2PasswordHasher


def use_fast_hashing() -> None:
    """Lower the work factor but keep the algorithm, so that any node can verify the hashes."""
    PBKDF2PasswordHasher.iterations = 1_000
