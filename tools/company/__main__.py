"""Fill a running local instance like that of a company, and keep traffic flowing until Ctrl-C.

    ./run up --no-demo --data-dir /tmp/company
    .venv/bin/python -m tools.company --data-dir /tmp/company

The company has three tenants and 150 topics in production and staging, applications with subscriptions on
many topics, dead letters, schemas and an old topic. Its past is generated, so use a scratch instance.
The users `maria` and `viewer` have the password of `admin`. A second run only starts the traffic.
"""

import argparse
import asyncio
import logging
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import django

from launch.data_directory import DataDirectory, RunningServices
from launch.manage import find_environment
from scalable.client import Admin
from tools.company import plan, present, traffic


def fill(services: RunningServices, admin: Admin) -> None:
    from tools.company import incidents, past  # These need Django's setup.

    password = (services.data_directory / "admin-password").read_text().strip()
    with Admin(services.url, services.system_token) as system:
        steps: dict[str, Callable[[], None]] = {
            "tenants and users": lambda: present.create_tenants(admin, password=password),
            "topics and schemas": lambda: present.create_topics(admin),
            "creation times": past.age_everything,
            "old topic": lambda: past.age_old_topic(admin),
            "load history": lambda: past.report_load_history(system),
            "messages": lambda: present.publish_messages(admin),
            "subscriptions": lambda: present.create_subscriptions(admin),
            "dead letters": lambda: present.fail_messages(services),
            "autoscaling": lambda: present.start_autoscaling(admin),
            "capacity report": past.store_capacity_report,
            "incidents": lambda: incidents.add_incidents(admin),
        }
        for number, (name, step) in enumerate(steps.items(), start=1):
            print(f"[{number}/{len(steps)}] {name}", flush=True)
            step()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--data-dir", type=Path, required=True, help="that of the running instance")
    parser.add_argument("--no-traffic", action="store_true", help="exit when the instance is filled")
    options = parser.parse_args()

    directory = DataDirectory(options.data_dir)
    services = directory.running()
    if services is None:
        sys.exit(f"No instance runs in {directory.path}. Start one with `./run up --data-dir`.")

    os.environ.update(find_environment(directory), DJANGO_SETTINGS_MODULE="scalable.settings")
    django.setup()
    logging.disable(logging.INFO)

    with Admin(services.url, services.admin_token) as admin:
        if plan.TENANTS[0] not in admin.list_tenants():
            fill(services, admin)

    if not options.no_traffic:
        print(f"Traffic is flowing. Open {services.url}, and press Ctrl-C to stop.", flush=True)
        with suppress(KeyboardInterrupt):
            asyncio.run(traffic.run(services))


if __name__ == "__main__":
    main()
