"""The report that ends a CI run."""

from pathlib import Path

import pytest

from tools import durations

REPORT = """<testsuites><testsuite time="600">
<testcase classname="tests.system.spark.test_session" name="test_starts" time="900"/>
<testcase classname="tests.integration.test_log" name="test_append[pulsar]" time="540"/>
<testcase classname="tests.integration.test_log" name="test_append[postgres]" time="180"/>
<testcase classname="tests.unit.test_names.TestTopics" name="test_parse" time="180"/>
</testsuite></testsuites>"""


def test_subjects_share_the_time_of_their_tier(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "extended.xml").write_text(REPORT)

    durations.main([str(tmp_path), "720"])

    assert [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()] == [
        "Group Tests Minutes",
        "extended: spark 1 5.0",
        "extended: pulsar 1 3.0",
        "extended: server 2 2.0",
        "outside the tests 2.0",
        "total 4 12.0",
    ]


def test_slow_run_is_reported_without_failing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "extended.xml").write_text(REPORT)

    durations.main([str(tmp_path), "3660"])

    assert "The budget is 53 minutes." in capsys.readouterr().out
