"""`manage.py detach_installation` turns a copy of a database into an installation of its own."""

from typing import Any

from django.core.management.base import BaseCommand

from scalable.services.replication import peers


class Command(BaseCommand):
    help = "Give a copy of another installation's database a new identity, and delete the copied peers."

    def handle(self, *args: Any, **options: Any) -> str:
        return f"The installation id is now {peers.detach()}."
