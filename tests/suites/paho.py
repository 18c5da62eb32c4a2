"""Runs Paho's interoperability tests against an MQTT broker, each in a subprocess because a test may hang."""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

FOLDER = "interoperability"
FILES = ("client_test.py", "client_test5.py")
LIMIT_S = 60.0
QUICKEST = (
    "client_test.py test_zero_length_clientid",
    "client_test.py testBasic",
    "client_test.py test_dollar_topics",
    "client_test.py test_unsubscribe",
    "client_test5.py test_dollar_topics",
    "client_test.py test_overlapping_subscriptions",
    "client_test.py test_retained_messages",
    "client_test5.py test_payload_format",
    "client_test5.py test_user_properties",
    "client_test5.py test_assigned_clientid",
)
"""The quickest tests, at 5 to 10 s each on a busy host. Tests that need special broker settings, such as a forbidden
topic, are excluded.
"""

# Paho's scripts read the broker address from argv and then pass argv to unittest, which rejects it. Avoid -h for the
# host: they treat it as --help and exit successfully without running a test.
DRIVER = """
import runpy, sys, unittest
path, host, port, name = sys.argv[1:]
sys.path.insert(0, path.rpartition("/")[0])
sys.argv = [path, "--hostname=" + host, "-p", port]
main = unittest.main
unittest.main = lambda: main(argv=[path, name])
runpy.run_path(path, run_name="__main__")
"""


class PahoTest(NamedTuple):
    """Identifies a Paho test by file and name."""

    path: Path
    name: str

    def __str__(self) -> str:
        return f"{self.path.name} {self.name.partition('.')[2]}"


def read(folder: Path) -> Iterator[PahoTest]:
    """Yield all tests of a checkout of paho.mqtt.testing."""
    for path in (folder.resolve() / FOLDER / name for name in FILES):
        kind = ""
        for line in path.read_text().splitlines():
            if found := re.match(r"class (\w+)\(unittest\.TestCase\)", line):
                kind = found[1]
            elif found := re.match(r"\s+def (test\w+)\(", line):
                yield PahoTest(path, f"{kind}.{found[1]}")


def run(address: tuple[str, int], test: PahoTest) -> str:
    """Return why the broker fails a test, "" if it passes."""
    command = [
        sys.executable,
        "-B",
        "-W",
        "ignore",
        "-c",
        DRIVER,
        str(test.path),
        address[0],
        str(address[1]),
        test.name,
    ]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, cwd=test.path.parent)
    except subprocess.TimeoutExpired:
        return f"not done after {LIMIT_S:g} s"
    if not done.returncode and re.search(r"^Ran 1 test .*^OK$", done.stderr, re.DOTALL | re.MULTILINE):
        return ""
    said = [line for line in done.stderr.splitlines() if re.match(r"\w*(Error|Exception|MQTT\w*)\b", line)]
    where = re.findall(rf'{test.path.name}", line (\d+)', done.stderr)
    return f"line {where[-1] if where else '?'}: {said[-1] if said else 'exit code ' + str(done.returncode)}"
