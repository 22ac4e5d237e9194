"""Check docs/how-to/handle-errors.md against the SDK."""

from scalable.client.connection import RETRIABLE_ERRORS
from scalable.domain.errors import ScalableError
from tests.system.docs.pages import names, page


def test_retriable_errors_are_documented() -> None:
    documented = page("how-to/handle-errors").split("retry these server errors:")[1].split(".")[0]
    retriable = {kind.__name__ for kind in RETRIABLE_ERRORS if issubclass(kind, ScalableError)}
    assert set(names(documented)) == retriable
