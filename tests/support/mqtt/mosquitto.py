"""Starts Mosquitto on a free loopback port."""

import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from bench.common.servers import unused_port

PROGRAM = shutil.which("mosquitto") or shutil.which("/usr/sbin/mosquitto")
NEEDED = pytest.mark.skipif(PROGRAM is None, reason="mosquitto (Debian) is not installed")


@contextmanager
def mosquitto(*settings):
    """Run Mosquitto with these additional lines of configuration, and yield its port."""
    port = unused_port()
    lines = [f"listener {port} 127.0.0.1", "allow_anonymous true", "connection_messages false", *settings, ""]
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "mosquitto.conf")
        path.write_text("\n".join(lines))
        with subprocess.Popen([PROGRAM, "-c", path], stderr=subprocess.PIPE, text=True) as process:
            try:
                log = ""
                while not log.endswith(" running\n"):
                    line = process.stderr.readline()
                    assert line, f"Mosquitto did not start:\n{log}"
                    log += line
                yield port
            finally:
                process.kill()
