"""The job resumes from a compatible checkpoint and replaces any other."""

from pathlib import Path

import pytest

from spark.streaming.checkpoint import MANIFEST, open_checkpoint
from spark.streaming.shard import STATE_VERSION


def test_compatible_checkpoint_is_kept(tmp_path: Path) -> None:
    generation = open_checkpoint(str(tmp_path), partitions=2)
    (tmp_path / generation).mkdir()
    assert open_checkpoint(tmp_path.as_uri(), partitions=2) == generation
    assert (tmp_path / generation).exists()


@pytest.mark.parametrize(
    ("old", "new"),
    [(f'"version":{STATE_VERSION}', '"version":0'), ('"partitions":2', '"partitions":3'), ("}", "")],
)
def test_incompatible_checkpoint_is_replaced(tmp_path: Path, old: str, new: str) -> None:
    generation = open_checkpoint(str(tmp_path), partitions=2)
    for name in (generation, "query", "state", "history"):
        (tmp_path / name / "0").mkdir(parents=True)
    manifest = tmp_path / MANIFEST
    manifest.write_text(manifest.read_text().replace(old, new))
    assert open_checkpoint(str(tmp_path), partitions=2) != generation
    assert {path.name for path in tmp_path.iterdir()} == {MANIFEST, "history"}
