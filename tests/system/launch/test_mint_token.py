"""Tests of `manage.py mint_token`."""

import os
import subprocess
import sys

import pytest
from django.conf import settings

from launch.processes.process import ROOT
from scalable.domain.errors import Unauthenticated
from scalable.services.access import authorization, tokens
from tools.sandbox import TOKEN_SECRET

pytestmark = pytest.mark.slow


def mint(**environment: str) -> subprocess.CompletedProcess[str]:
    excluded = {"SCALABLE_TOKEN_SECRET", "DATABASE_URL"}
    inherited = {name: value for name, value in os.environ.items() if name not in excluded}
    return subprocess.run(
        [sys.executable, "manage.py", "mint_token", "admin"],
        cwd=ROOT,
        env={**inherited, **environment},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.nightly
@pytest.mark.parametrize("has_secret", [True, False])
def test_token_secret_is_required(has_secret: bool) -> None:
    run = mint(SCALABLE_TOKEN_SECRET=TOKEN_SECRET) if has_secret else mint()
    assert (run.returncode == 0) == has_secret
    assert run.stdout.count(".") == 2 if has_secret else "SCALABLE_TOKEN_SECRET" in run.stderr


@pytest.mark.nightly
def test_token_is_registered_when_database_is_configured(service_environment: dict[str, str]) -> None:
    url, secret = service_environment["DATABASE_URL"], settings.SCALABLE_TOKEN_SECRET
    run = mint(SCALABLE_TOKEN_SECRET=secret, DATABASE_URL=url)
    assert run.returncode == 0, run.stderr
    (record,), total = tokens.list_tokens(limit=10)
    subject = authorization.authenticate(token=run.stdout.strip())
    assert (subject.role, subject.token_id, total) == ("admin", record.token_id, 1)
    tokens.revoke_token(token_id=record.token_id, actor="test")
    with pytest.raises(Unauthenticated):
        authorization.authenticate(token=run.stdout.strip())
