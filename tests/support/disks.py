"""Small real file systems that tests can fill."""

import contextlib
import errno
import subprocess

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
