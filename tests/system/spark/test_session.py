"""File locations of a Spark session."""

from pathlib import Path

import pyspark
import pytest
from pyspark.sql import SparkSession

from spark.session import _path_settings

pytestmark = [pytest.mark.spark]


def test_jvm_temp_directory_is_inside_session_directory(session: SparkSession) -> None:
    local = Path(session.sparkContext.getConf().get("spark.local.dir") or "")
    temporary = session.sparkContext._jvm.System.getProperty("java.io.tmpdir")  # type: ignore[union-attr]
    assert Path(temporary) == local.parent / "temporary" / str(session.sparkContext.appName)


def test_python_workers_import_the_installed_pyspark(session: SparkSession) -> None:
    location = session.sparkContext.parallelize([0], 1).map(lambda _: pyspark.__file__).first()
    assert location == pyspark.__file__


def test_java_options_quote_paths(tmp_path: Path) -> None:
    directory = tmp_path / 'a "quoted\\" one'
    java_options = _path_settings(directory, "name")["spark.driver.extraJavaOptions"]
    home = str(directory / "derby").replace("\\", "\\\\").replace('"', '\\"')
    assert f'-Dderby.system.home="{home}"' in java_options


def test_session_clears_only_its_own_temp_directory(
    tmp_path: Path,
) -> None:
    for name in ("one", "another"):
        _path_settings(tmp_path, name)
        (tmp_path / "temporary" / name / "lib.so").touch()
    assert f'-Djava.io.tmpdir="{tmp_path}/temporary/one"' in str(_path_settings(tmp_path, "one").values())
    assert [each.parent.name for each in (tmp_path / "temporary").rglob("*.so")] == ["another"]
