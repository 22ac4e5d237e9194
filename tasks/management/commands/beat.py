"""`scalable-topics-server beat` runs Celery beat until it receives SIGTERM or SIGINT."""

from pathlib import Path
from typing import Any

from celery.bin.celery import celery
from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser

from scalable.services.versions import prepare_process


class Command(BaseCommand):
    help = "Schedule the periodic tasks. Run exactly one. Arguments after `--` go to Celery."
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--schedule",
            type=Path,
            default=settings.SCALABLE_DATA_DIR / "beat-schedule",
            help="File for the times of the last runs (default: beat-schedule in SCALABLE_DATA_DIR).",
        )
        parser.add_argument("celery_options", nargs="*")

    def handle(self, *args: Any, schedule: Path, **options: Any) -> None:
        try:
            schedule.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise CommandError(
                f"Cannot create {schedule.parent}: {error.strerror}. Set SCALABLE_DATA_DIR or --schedule."
            ) from None
        prepare_process(needs_valkey=True)

        arguments = [
            *("--app", "tasks.app", "--quiet", "beat", "--loglevel", "WARNING"),
            *("--pidfile", "", "--schedule", str(schedule)),
        ]
        celery([*arguments, *options["celery_options"]], prog_name="celery")
