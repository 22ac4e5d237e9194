"""The guide's notebook example needs only PySpark, and gives the daily report's totals."""

import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pyspark.sql import SparkSession

from scalable.domain.reports.daily import TopicDay
from scalable.locations import HISTORY, read_bytes
from spark.batch import daily_report
from spark.history import DROPPED_FILE
from tests.support.paths import ROOT
from tests.system.spark.recorded import DAY, minute, record

pytestmark = [pytest.mark.spark, pytest.mark.slow]

ORDERS, CLICKS = "acme/shop/orders", "acme/shop/clicks"


@pytest.mark.nightly
def test_notebook_example_gives_the_totals_of_the_report(session: SparkSession, tmp_path: Path) -> None:
    steady = [minute(ORDERS, 0, 0, 100.0), minute(ORDERS, 1, 0, 50.0), minute(CLICKS, 0, 0, 7.0)]
    # A restarted reporter wrote one minute again, and completed another.
    before = [*steady, minute(ORDERS, 0, 1, 900.0, observed_ms=10_000)]
    after = [steady[0], minute(ORDERS, 0, 1, 200.0, observed_ms=30_000)]
    history = record(tmp_path / HISTORY, before, after)
    (history / f"day={DAY}" / DROPPED_FILE).touch()

    guide = (ROOT / "docs/how-to/spark-jobs.md").read_text()
    (example,) = re.findall(r"^```python\n(.*?)^```$", guide, re.MULTILINE | re.DOTALL)
    assert re.findall(r"^(?:from|import) (\w+)", example, re.MULTILINE) == ["pyspark"]
    names: dict[str, Any] = {}
    exec(re.sub(r"storage, day = .*", f"storage, day = {str(tmp_path)!r}, '{DAY}'", example), names)
    totals = {row.topic: (row.messages, row.bytes_in) for row in names["totals"].collect()}

    options = daily_report.parse_options([f"--day={DAY}"], {"SCALABLE_SPARK_STORAGE": str(tmp_path)})
    result = daily_report.report(session, options)
    reported = msgspec.json.Decoder(TopicDay).decode_lines(read_bytes(result["report"]))

    assert totals == {topic.topic: (round(topic.messages), round(topic.bytes_in)) for topic in reported}
    assert totals == {f"topic://{ORDERS}": (15_000, 1_500_000), f"topic://{CLICKS}": (420, 42_000)}
