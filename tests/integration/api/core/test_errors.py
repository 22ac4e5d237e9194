"""The mapping from errors to HTTP statuses and close codes."""

import logging

import pytest
from django.db import InternalError
from psycopg.errors import IdleInTransactionSessionTimeout

from scalable.api.core.errors import ERROR_RESPONSES, describe_failure, internal_error, response_for
from scalable.domain.errors import BY_CODE, Forbidden, Internal, Unavailable


def test_every_error_code_is_mapped() -> None:
    assert set(ERROR_RESPONSES) == set(BY_CODE)


@pytest.mark.parametrize("code", sorted(ERROR_RESPONSES))
def test_statuses_and_close_codes_are_in_range(code: str) -> None:
    response = ERROR_RESPONSES[code]
    assert 400 <= response.status < 600 or response.status == 202
    assert 4000 <= response.close_code < 5000  # The range for applications (RFC 6455, 7.4.2).


def test_response_for_looks_up_error_code() -> None:
    assert response_for(Forbidden(role="nobody", permission="read")) == (403, 4403)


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
