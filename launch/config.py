"""Validate the settings and check external servers before starting any process."""

import os
import runpy
from collections.abc import Mapping
from typing import Any

from environs import EnvError

from launch.processes.process import ROOT, LaunchError
from scalable.domain.errors import ScalableError
from scalable.utils import servers

HINT = "see docs/reference/settings.md"


def load_settings() -> Mapping[str, Any]:
    """Evaluate the settings module. Raise LaunchError for the first invalid setting."""
    try:
        return runpy.run_path(str(ROOT / "scalable" / "settings.py"))
    except (EnvError, ScalableError) as error:
        raise LaunchError(str(error), HINT) from None


def check_servers(configured: Mapping[str, Any]) -> None:
    """Raise LaunchError if DATABASE_URL or REDIS_URL is set and connecting fails."""
    try:
        if os.environ.get("DATABASE_URL"):
            servers.check_database(configured["DATABASES"]["default"])
        if os.environ.get("REDIS_URL"):
            servers.check_valkey(configured["SCALABLE_REDIS_URL"])
    except servers.ServerUnusable as error:
        raise LaunchError(str(error)) from None
