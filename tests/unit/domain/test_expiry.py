"""A warning comes in the last tenth of a lifetime, at most 14 days ahead."""

import pytest

from scalable.domain.credential_expiry import DAY_MS
from scalable.domain.validity import Validity


@pytest.mark.parametrize(("lifetime_days", "warning_days"), [(1, 0.1), (90, 9), (140, 14), (3_650, 14)])
def test_warning_lasts_until_the_expiry(lifetime_days: int, warning_days: float) -> None:
    end_ms = 4_000 * DAY_MS
    validity = Validity(end_ms - lifetime_days * DAY_MS, end_ms)
    warning_at_ms = end_ms - round(warning_days * DAY_MS)
    times_ms = (warning_at_ms - 1, warning_at_ms, end_ms - 1, end_ms)

    assert [validity.is_expiring(now_ms) for now_ms in times_ms] == [False, True, True, False]
    assert [validity.has_expired(now_ms) for now_ms in times_ms] == [False, False, False, True]
