"""Identifies the machine's boot. Unlike `disk.py`, this module does not need pyarrow."""

import secrets
import subprocess
from contextlib import suppress
from functools import cache
from pathlib import Path


@cache
def boot_id() -> str:
    """Return the kernel's id of this boot, on Linux or macOS. Without one, every process counts as a new boot."""
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    with suppress(OSError, subprocess.CalledProcessError):
        command = ["/usr/sbin/sysctl", "-n", "kern.bootsessionuuid"]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    return secrets.token_hex(8)
