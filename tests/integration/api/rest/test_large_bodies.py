"""The limits on JSON values admit the requests of large topics."""

import pytest

from scalable.api.core.json_limits import ORDINARY
from scalable.domain.subscriptions.checkpoint import MAX_POSITIONS
from tests.support.rest.client import NAMESPACE, Rest

MISSING = f"{NAMESPACE}/missing"


@pytest.mark.nightly
@pytest.mark.slow
def test_positions_of_many_segments_reach_the_service(rest: Rest) -> None:
    def checkpoint(segments: int) -> dict[str, object]:
        return {"incarnation": 1, "positions": dict.fromkeys(map(str, range(segments)), 10**9)}

    large = checkpoint(2 * ORDINARY.values)
    for method, path, body in [
        ("POST", "exportCheckpoint", checkpoint(MAX_POSITIONS)),
        ("POST", "importCheckpoint", {"portable": {"timelines": {}, "streams": {}}, "start": large}),
        ("PUT", "subscriptions/s", large),
        ("POST", "subscriptions/s/seek", large),
    ]:
        assert rest.error(method, f"{MISSING}/{path}", body) == (404, "topic_not_found"), path
    assert "JSON values" in rest.call("PUT", MISSING, large).json()["reason"]
