"""Take the guide's picture of the capacity report, with a month of generated usage on temporary servers.

.venv/bin/python -m tools.bench.capacity_picture
"""

import secrets
import subprocess
import sys
from datetime import timedelta

from scalable.client import Admin
from scalable.locations import HISTORY
from tools.bench.browser import BELOW, DRAWN, IMAGES, open_console
from tools.bench.harness import Bench
from tools.bench.runner import open_bench
from tools.sandbox import LiveNode
from tools.usage_history import TOPICS, write_month


def create_topics(node: LiveNode) -> dict[str, int]:
    """Create the topics of the generated history, and return their incarnations."""
    namespaces = {path.rpartition("/")[0] for path in TOPICS}
    with Admin(node.url, node.admin_token) as admin:
        for tenant in {namespace.partition("/")[0] for namespace in namespaces}:
            admin.create_tenant(tenant)
        for namespace in namespaces:
            admin.create_namespace(namespace)
        for path in TOPICS:
            admin.create_topic(path)
        return {path: admin.get_topic(path)["incarnation"] for path in TOPICS}


def store_month(bench: Bench, incarnations: dict[str, int]) -> None:
    """Run the job directly, because a worker would replace the generated limits with the real ones."""
    from scalable.services.reports import capacity, daily, usage_history  # These need Django's setup.

    day = daily.today() - timedelta(days=1)
    storage = bench.directory / "spark"
    write_month(str(storage), last_day=day, incarnations=incarnations)
    (storage / HISTORY / f"day={day}").mkdir(parents=True)  # No job starts without a load history.

    output = storage / "picture"
    job = [sys.executable, "-m", "spark.batch.daily_report", f"--day={day}", f"--into={output}"]
    subprocess.run(job, check=True)
    capacity.store_report(report=usage_history.read_capacity_report(f"{output}/capacity"))


def capture(node: LiveNode) -> None:
    from django.contrib.auth.models import User

    password = secrets.token_urlsafe()
    User.objects.create_superuser("owner", password=password)

    with open_console(node.url, "owner", password) as context:
        page = context.new_page()
        page.goto(f"{node.url}/reports?by=namespace")
        page.wait_for_selector("#usage tbody")
        page.wait_for_selector("#usage-chart [aria-label*=':']")
        page.wait_for_load_state("networkidle")

        bottom = page.evaluate(BELOW, "#usage-card")
        page.set_viewport_size({"width": 1440, "height": bottom})
        page.evaluate(DRAWN)

        # The sidebar would report that these servers have no worker.
        content = page.locator("#content").bounding_box()
        assert content is not None
        page.screenshot(path=IMAGES / "capacity-report.png", clip={**content, "y": 0, "height": bottom})


def main() -> None:
    with open_bench(quick=True) as bench:
        node = bench.node()
        store_month(bench, create_topics(node))
        capture(node)


if __name__ == "__main__":
    main()
