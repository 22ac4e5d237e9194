"""`manage.py mint_token ROLE [--ttl-seconds N] [--file PATH [--shared]]` prints or saves a bearer token.

If DATABASE_URL is set, the token is also recorded, so it appears in the token list.
"""

from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser

from scalable.management.commands.prepare import write_token
from scalable.services.access import authorization, tokens
from scalable.utils.files import write_private_file

ACTOR = "manage.py mint_token"


class Command(BaseCommand):
    help = "Print a bearer token for a role, such as admin or system."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("role")
        lifetime = parser.add_mutually_exclusive_group()
        lifetime.add_argument("--ttl-seconds", type=float, default=None)
        lifetime.add_argument(
            "--file", type=Path, help="Save the token here, unless the file has a valid one."
        )
        parser.add_argument(
            "--shared",
            action="store_true",
            help="With --file, save the same token on every call, until it is revoked.",
        )

    def handle(self, *args: Any, **options: Any) -> str:
        if not settings.SCALABLE_TOKEN_SECRET_CONFIGURED:
            raise CommandError("SCALABLE_TOKEN_SECRET is not set. Set it to the secret that the nodes use.")

        role = options["role"]
        ttl_seconds = options["ttl_seconds"]

        if options["shared"]:
            if not options["file"]:
                raise CommandError("--shared needs --file.")
            issued = tokens.reuse_token(role=role, actor=f"{ACTOR} --shared")
            write_private_file(options["file"], issued.token + "\n")
            return ""

        if options["file"]:
            write_token(options["file"], role=role, actor=ACTOR)
            return ""

        if not settings.SCALABLE_DATABASE_CONFIGURED:
            return authorization.mint_token(role=role, ttl_seconds=ttl_seconds)
        return tokens.issue_token(role=role, ttl_seconds=ttl_seconds, actor=ACTOR).token
