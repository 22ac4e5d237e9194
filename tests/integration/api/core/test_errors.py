"""The responses to unexpected errors."""

import logging

import pytest
from django.db import InternalError
from psycopg.errors import IdleInTransactionSessionTimeout

from scalable.api.core.errors import describe_failure, internal_error
from scalable.domain.errors import Internal, Unavailable


def idle_timeout_error() -> InternalError:
    """Build the error that Django raises after an idle-in-transaction timeout."""
    error = InternalError("terminating connection due to idle-in-transaction timeout")
    error.__cause__ = IdleInTransactionSessionTimeout("idle")
    return error


def test_idle_transaction_timeout_is_transient(
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert isinstance(internal_error(idle_timeout_error()), Unavailable)
    assert describe_failure(idle_timeout_error())[0] == 503
    assert [(each.levelno, each.exc_info) for each in caplog.records] == [(logging.WARNING, None)] * 2


def test_other_database_errors_are_internal() -> None:
    assert isinstance(internal_error(InternalError("out of order")), Internal)
