"""Small real file systems that tests can fill."""

import contextlib
import errno
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest


@contextlib.contextmanager
def tmpfs(folder, megabytes):
    command = ["mount", "-t", "tmpfs", "-o", f"size={megabytes}m,mode=755", "tmpfs", folder]
    if subprocess.run(command, capture_output=True).returncode:
        pytest.skip("this user may not mount a tmpfs")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


@contextlib.contextmanager
def filled(folder):
    """Use up all free space of a tmpfs until the block ends."""
    assert folder.is_mount()
    with (folder / "ballast").open("wb", buffering=0) as file, pytest.raises(OSError) as raised:  # noqa: PT011, PT012
        while True:
            file.write(bytes(1 << 20))
    assert raised.value.errno == errno.ENOSPC
    try:
        yield
    finally:
        (folder / "ballast").unlink()


class SmallDisk:
    """Makes a folder look like a disk of its own to this process, without root. Writes beyond its size still succeed.

    `SmallDisk(monkeypatch, tmp_path, 16)` gives an `edge_broker(tmp_path)` a disk of 16 MiB.
    """

    def __init__(self, monkeypatch, folder, megabytes):
        self.folder, self.total, real = folder, megabytes << 20, shutil.disk_usage
        monkeypatch.setattr(
            shutil, "disk_usage", lambda path: self.usage() if Path(path).is_relative_to(folder) else real(path)
        )

    def usage(self):
        used = 0
        for path in self.folder.rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                used += path.stat().st_size
        return SimpleNamespace(total=self.total, used=used, free=max(self.total - used, 0))
