"""The private folder of a local Ray instance."""

import os

import pytest

from actors.broker.startup import ray_folder
from actors.broker.startup.ray_folder import KEPT_FOLDERS, PARENT_BYTES, PREFIX, RAY, SOCKETS, RayFolder


@pytest.fixture
def parent(tmp_path, monkeypatch):
    for name in ("RAY_TMPDIR", "TMPDIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(ray_folder, "DEFAULT_PARENT", str(tmp_path))
    return tmp_path


def used(age_s):
    folder = RayFolder()
    (folder.path / RAY).mkdir()
    os.utime(folder.path, (0, 1e9 - age_s))
    return folder


def test_a_start_deletes_only_the_oldest_folders_of_failed_runs(parent):
    running, foreign, target = used(100), parent / f"{PREFIX}notes", parent / "target"
    foreign.mkdir()
    (target / RAY).mkdir(parents=True)
    (link := parent / f"{PREFIX}link").symlink_to(target)
    failed = [used(age_s) for age_s in range(KEPT_FOLDERS + 2)]
    for folder in failed:
        folder.close(keep=True)
    RayFolder().close(keep=False)
    assert set(parent.iterdir()) == {running.path, foreign, target, link, *(one.path for one in failed[:KEPT_FOLDERS])}
    running.close(keep=False)


def test_the_longest_parent_leaves_space_for_the_sockets(parent):
    folder = RayFolder()
    assert max(len(f"{'x' * PARENT_BYTES}/{folder.path.name}/{one}") for one in SOCKETS) == 103
    folder.close(keep=True)
    assert not folder.path.exists(), "it has no logs"


@pytest.mark.parametrize(("path", "reason"), [("/" + "x" * PARENT_BYTES, "too long"), ("/dev/null/x", "Not a dir")])
def test_an_unusable_tmpdir_is_named_and_avoided(parent, monkeypatch, caplog, path, reason):
    monkeypatch.setenv("TMPDIR", path)
    folder = RayFolder()
    folder.close(keep=False)
    assert folder.path.parent == parent
    assert f"TMPDIR={path}" in caplog.text
    assert reason in caplog.text
