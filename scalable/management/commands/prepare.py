"""`scalable-topics-server prepare` makes an installation ready to start. It is safe to repeat."""

import secrets
import sys
from pathlib import Path
from typing import Any

from django.conf import settings
from django.contrib.auth import get_user_model
from django.core.management import BaseCommand, CommandError, CommandParser, call_command

from scalable.domain.access import ADMIN_ROLE, SYSTEM_ROLE
from scalable.utils.files import write_private_file

SUPERUSER = "admin"
PASSWORD_FILE = "admin-password"
LOGIN_TOKEN_FILE = "login-token"
LOGIN_LINK_SECONDS = 600
ACTOR = "./run"


def write_token(file: Path, *, role: str, actor: str) -> None:
    """Write a token file. A valid token is kept and an invalid one is replaced."""
    # The launcher imports this module for its constants, without the django.setup() that the services need.
    from scalable.services.access import tokens

    subject = tokens.find_issued(token=file.read_text().strip()) if file.exists() else None
    if subject is None or subject.role != role:
        issued = tokens.issue_token(role=role, actor=actor, enforce_quota=False)
        write_private_file(file, issued.token + "\n")


def write_tokens(directory: Path) -> None:
    for role in (ADMIN_ROLE, SYSTEM_ROLE):
        write_token(directory / f"{role}-token", role=role, actor=ACTOR)


def ensure_superuser(directory: Path) -> None:
    """Create a superuser if none exists, and save its password in `directory`."""
    users = get_user_model()._default_manager
    if users.filter(is_superuser=True).exists():
        return

    password = secrets.token_urlsafe(12)
    users.create_superuser(username=SUPERUSER, email="", password=password)
    write_private_file(directory / PASSWORD_FILE, password + "\n")


def write_login_token(directory: Path) -> None:
    """Pass the token of a login link to the launcher in a file, because this process's output is logged."""
    from scalable.services.access import users

    if user := get_user_model()._default_manager.filter(username=SUPERUSER, is_active=True).first():
        token = users.issue_login_link(user=user, ttl_seconds=LOGIN_LINK_SECONDS)
        write_private_file(directory / LOGIN_TOKEN_FILE, token)


class Command(BaseCommand):
    help = "Apply migrations, write the service tokens and create the first superuser."
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "directory",
            nargs="?",
            type=Path,
            default=settings.SCALABLE_DATA_DIR,
            help="receives the tokens and the password (default: SCALABLE_DATA_DIR)",
        )
        parser.add_argument("--login-link", action="store_true", help="also write a one-time sign-in token")

    def handle(self, *args: Any, directory: Path, login_link: bool, **options: Any) -> None:
        if not settings.SCALABLE_TOKEN_SECRET_CONFIGURED:
            raise CommandError("SCALABLE_TOKEN_SECRET is not set. Set it to the secret that the nodes use.")

        try:
            call_command("migrate", interactive=False, verbosity=1)
        except CommandError as error:
            sys.exit(str(error))

        write_tokens(directory)
        ensure_superuser(directory)
        if login_link:
            write_login_token(directory)
