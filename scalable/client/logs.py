"""Log without waiting for the application, whose log handler may be waiting for a producer."""

import logging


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
