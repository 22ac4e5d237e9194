"""A data directory keeps its database when root's launcher has to store it elsewhere."""

import os
import shutil
from pathlib import Path

import pytest

from launch import programs
from launch.embedded import placement
from launch.processes.process import LaunchError

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root runs PostgreSQL as another account")


@pytest.fixture(autouse=True)
def private_state(tmp_path, monkeypatch):
    tmp_path.chmod(0o700)
    monkeypatch.setattr(programs, "STATE_HOME", tmp_path / "state")
    monkeypatch.setattr(os, "sync", lambda: None)
    monkeypatch.chdir(tmp_path)


def start(name, **options):
    return placement.cluster_home(Path(name, "postgres"), placement.server_account(), **options) / "data"


def install(name, **options):
    data = start(name, **options)
    data.mkdir()
    (data / "messages").write_text("mine")
    return data


def as_in_version_0_9(data):
    (data.parent / placement.OWNER).rename(data.parent / "owner")
    (data.parent / placement.OWNER_INODE).unlink()


@pytest.mark.parametrize("is_old", [False, True])
def test_moved_directory_keeps_its_database(is_old):
    data = install("a")
    if is_old:
        as_in_version_0_9(data)

    Path("a").rename("b")
    install("a")

    assert start("b") == data
    assert (data / "messages").exists()
    assert placement.describe_left_behind() == []


@pytest.mark.parametrize("copy_file", [shutil.copy2, os.link])
@pytest.mark.parametrize("is_old", [False, True])
def test_copy_gets_its_own_database(copy_file, is_old):
    data = install("a")
    if is_old:
        as_in_version_0_9(data)
    for name in ("started", "removed"):
        shutil.copytree("a", name, copy_function=copy_file)

    copy = start("started")
    assert copy != data
    assert (copy / "messages").read_text() == "mine"

    for name in ("started", "removed"):
        placement.remove_cluster(Path(name, "postgres"))
    assert not copy.exists()
    assert start("a") == data
    assert (data / "messages").exists()


def test_copy_in_the_place_of_a_moved_original_is_still_a_copy():
    data = install("a")
    Path("a").rename("backup")
    shutil.copytree("backup", "a")

    assert start("a") != data
    assert start("backup") == data


def test_database_in_use_is_not_copied():
    data = install("a")
    (data / "postmaster.pid").write_text(f"{os.getpid()}\n")
    shutil.copytree("a", "b")

    with pytest.raises(LaunchError, match="is in use"):
        start("b")
    assert list(data.parent.parent.iterdir()) == [data.parent]


def test_only_a_disposable_database_is_deleted_with_its_directory():
    kept, disposable = install("kept"), install("disposable", disposable=True)
    shutil.rmtree("kept")
    shutil.rmtree("disposable")

    start("other")

    assert (kept.exists(), disposable.exists()) == (True, False)
    (advice,) = placement.describe_left_behind()
    assert advice.endswith(f"rm -r {kept.parent}")


def test_database_follows_a_directory_that_was_moved_out_of_reach():
    Path("a/postgres/data").mkdir(parents=True)
    Path("a/postgres/data/messages").write_text("mine")

    data = start("a")

    assert data.is_relative_to(programs.STATE_HOME)
    assert (data / "messages").read_text() == "mine"
    assert start("a") == data


def test_root_does_not_take_the_database_of_another_user():
    data = Path("a/postgres/data")
    data.mkdir(parents=True)
    os.chown(data, 1_234, 1_234)

    with pytest.raises(LaunchError, match="belongs to user 1234"):
        start("a")
    assert list(data.parent.iterdir()) == [data]


def test_unavailable_database_is_not_replaced_by_an_empty_one():
    data = install("a")
    with pytest.raises(LaunchError, match="root created"):
        placement.cluster_home(Path("a/postgres"), placement.Account(None, None))

    shutil.rmtree(data.parent)
    with pytest.raises(LaunchError, match="does not exist"):
        start("a")


def test_empty_pointer_deletes_no_database():
    data = install("a")
    install("b")
    Path("b/postgres/cluster").write_text("")

    placement.remove_cluster(Path("b/postgres"))

    assert data.exists()
