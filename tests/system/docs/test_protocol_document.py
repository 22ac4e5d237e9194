"""Check the error table in docs/reference/protocol.md against the server."""

import re

from scalable.api.core.errors import ERROR_RESPONSES
from scalable.domain.errors import ScalableError
from tests.support.paths import ROOT

PAGE = ROOT / "docs" / "reference/protocol.md"
ROW = re.compile(r"^\| `(\w+)` \| (\d+) \| (\d+) \| .+ \|$", re.MULTILINE)


def test_error_table_matches_server() -> None:
    documented = {
        code: (int(status), int(close_code)) for code, status, close_code in ROW.findall(PAGE.read_text())
    }
    assert documented == {code: tuple(response) for code, response in ERROR_RESPONSES.items()}


def test_every_error_has_a_response() -> None:
    def subclasses(kind: type[ScalableError]) -> set[type[ScalableError]]:
        return {kind}.union(*(subclasses(child) for child in kind.__subclasses__()))

    codes = {kind.code for kind in subclasses(ScalableError) if kind is not ScalableError}
    assert codes <= set(ERROR_RESPONSES)
