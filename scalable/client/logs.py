"""Log without waiting for the application, whose log handler may be waiting for a producer."""

import logging
from functools import lru_cache
from time import monotonic


class LockFreeLogger(logging.Logger):
    """Passes its records to the standard logger of the same name.

    A standard logger takes the lock of `logging` to look up its level. `dictConfig` holds that lock while it
    creates and closes the handlers.
    """

    def __init__(self, name: str, level: int = logging.NOTSET) -> None:
        super().__init__(name, level)
        self._target = logging.getLogger(name)

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802
        lowest_level = max(self.level, self._target.getEffectiveLevel())
        return level >= lowest_level and level > self._target.manager.disable

    def handle(self, record: logging.LogRecord) -> None:
        self._target.handle(record)


class RefusalFilter:
    """Lets a lasting refusal be logged only once.

    A log handler may publish the record, and be refused in turn. Logging that too would never end.
    """

    QUIET_SECONDS = 60.0

    def __init__(self) -> None:
        self.successes = 0
        """The owner counts each stored request here."""
        self._logged: dict[object, tuple[float, int]] = {}
        """The time and the `successes` at which each kind of refusal was last logged."""

    def admit(self, kind: object) -> bool:
        """Return whether to log a refusal: the first of its kind, or one after a success and a quiet time."""
        if kind in self._logged:
            logged_at, successes = self._logged[kind]
            if successes == self.successes or monotonic() < logged_at + self.QUIET_SECONDS:
                return False

        self._logged[kind] = monotonic(), self.successes
        return True


@lru_cache(maxsize=1_024)
def get_refusal_filter(topic: str) -> RefusalFilter:
    """Return the filter of all producers of a topic, because a handler may open one for each record."""
    return RefusalFilter()
