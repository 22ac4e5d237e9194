"""`manage.py rotate_credentials` encrypts all stored credentials with the current secret key."""

from typing import Any

from django.core.management.base import BaseCommand, CommandError

from scalable.domain.errors import CredentialUnreadable
from scalable.metadata import credentials


class Command(BaseCommand):
    help = "Encrypt all stored credentials with the current SCALABLE_SECRET_KEY."

    def handle(self, *args: Any, **options: Any) -> str:
        if unreadable := credentials.rotate():
            raise CommandError(f"Cannot decrypt: {', '.join(unreadable)}. {CredentialUnreadable().hint}")
        return "All stored credentials use the current key."
