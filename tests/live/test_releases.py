"""The data of every release open completely.

Each release has a folder with its data, and with a script that continues their work and compares the results.
"""

import sys

import pytest

from tests.support.outside import needs_programs
from tests.support.processes import printed
from tests.support.releases import RELEASED, RELEASES
from tests.support.selection import slow

pytestmark = pytest.mark.live

SCRIPT_S = 900


def verdict(script, *arguments):
    """Run a release's script, which must succeed, and return its last line."""
    return printed([sys.executable, str(script), *map(str, arguments)], timeout_s=SCRIPT_S).splitlines()[-1]


def stored_data():
    """Return (release, part) for all data of all releases. Only three killed clusters are not slow."""
    files = sorted(path for release in RELEASES for path in (RELEASED / release / "data").iterdir())
    parts = dict.fromkeys((path.parents[1].name, path.name.partition(".")[0]) for path in files)
    # The oldest release, and the two whose data have the most features.
    frequent = {("a79fd62", "killed"), ("7c282db-0.18.1", "killed"), ("3efb900-0.20.9", "killed")}
    return [one if one in frequent else slow(*one) for one in parts if one[1] != "expected"]


@pytest.mark.parametrize(("release", "part"), stored_data())
def test_the_data_of_a_release_open_and_its_work_continues(release, part):
    folder = RELEASED / release
    if part == "postgres":
        needs_programs("initdb")
    if (folder / "open_parts.py").exists():
        line = verdict(folder / "open_parts.py", part)
    else:
        line = verdict(folder / "open_data.py", folder / "data" / f"{part}.tar.gz")
    assert line.startswith("released: data opened")
    assert "SKIPPED" not in line
