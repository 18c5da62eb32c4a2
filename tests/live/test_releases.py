"""The programs of earlier releases keep working, and their data open completely.

Each release has a folder of frozen scripts, which compare what this checkout does with what that release recorded.
"""

import sys

import pytest

from bench.common.process import free_ports
from tests.support.outside import needs_programs
from tests.support.processes import Up, printed
from tests.support.releases import RELEASED, RELEASES
from tests.support.selection import slow

pytestmark = pytest.mark.live

SCRIPT_S = 900

# The scripts pass `filter` to `extractall`, which Python accepts only from 3.11.4 on.
RUN_SCRIPT = """
import os, runpy, sys, tarfile
if not hasattr(tarfile, "data_filter"):
    extractall = tarfile.TarFile.extractall
    tarfile.TarFile.extractall = lambda self, path, filter: extractall(self, path)
del sys.argv[0]
sys.path[0] = os.path.dirname(sys.argv[0])
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def verdict(script, *arguments):
    """Run a release's script, which must succeed, and return its last line."""
    interpreter = ["bash"] if script.suffix == ".sh" else [sys.executable, "-c", RUN_SCRIPT]
    return printed([*interpreter, str(script), *map(str, arguments)], timeout_s=SCRIPT_S).splitlines()[-1]


def stored_data():
    """Return (release, part) for all data of all releases. The part `killed` runs by default."""
    files = sorted(path for release in RELEASES for path in (RELEASED / release / "data").iterdir())
    parts = dict.fromkeys((path.parents[1].name, path.name.partition(".")[0]) for path in files)
    return [one if one[1] == "killed" else slow(*one) for one in parts if one[1] != "expected"]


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


@pytest.mark.parametrize("release", RELEASES)
def test_every_name_flag_and_key_of_a_release_still_exists(release):
    assert verdict(RELEASED / release / "compare.py").startswith("released: 0 differences")


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_the_program_of_a_release_works(release, tmp_path):
    up = Up(tmp_path, output={"path": str(tmp_path / "output")}, client_port={"port": free_ports(1)})
    try:
        assert verdict(RELEASED / release / "program.py", up.start().endpoints[0]).startswith("released:")
    finally:
        up.kill_everything()


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_the_commands_of_a_release_work(release, tmp_path):
    assert verdict(RELEASED / release / "commands.sh", tmp_path, free_ports(2)).startswith("released:")
