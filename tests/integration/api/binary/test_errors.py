"""The codes with which errors reach Pulsar's clients."""

import pytest

from scalable.api.binary.errors import ServerError, server_error
from scalable.client.connection import RETRIABLE_ERRORS
from scalable.domain.errors import BY_CODE, ScalableError

RETRIED_BY_PULSAR_CLIENTS = {
    ServerError.SERVICE_NOT_READY,
    ServerError.TOO_MANY_REQUESTS,
    ServerError.UNKNOWN,
}


@pytest.mark.parametrize("kind", [each for each in BY_CODE.values() if issubclass(each, RETRIABLE_ERRORS)])
def test_pulsar_clients_retry_what_the_sdk_retries(kind: type[ScalableError]) -> None:
    error = kind(**dict.fromkeys(kind.required_fields(), 1))

    assert server_error(error) in RETRIED_BY_PULSAR_CLIENTS
