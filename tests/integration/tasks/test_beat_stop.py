"""Beat stops cleanly whenever its signal arrives."""

import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from celery.apps.beat import Beat
from celery.beat import Service

from tasks.app import app
from tasks.monitoring import ReportingScheduler


@pytest.fixture(autouse=True)
def restore_signal_handlers() -> Iterator[None]:
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.mark.usefixtures("transactional_db", "redis_url")
def test_signal_lets_a_send_unwind_before_the_scheduler_closes(tmp_path: Path) -> None:
    events = []

    class Interrupted(ReportingScheduler):
        def apply_async(self, *args: Any, **kwargs: Any) -> None:
            try:
                signal.raise_signal(signal.SIGTERM)
            finally:
                events.append("unwound")

        def close(self) -> None:
            events.append("closed")
            super().close()

    app.loader.import_default_modules()
    service = Service(app, schedule_filename=str(tmp_path / "schedule"), scheduler_cls=Interrupted)
    Beat(app=app).install_sync_handler(service)
    service.start()
    assert events == ["unwound", "closed"]
