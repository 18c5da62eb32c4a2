"""The data directories of earlier releases open completely, and their work continues.

Each release has a script, `open_data.py`. It starts `kittiwake up` on a copy of an archived data directory, resumes the
sessions, publishes, and compares every result with what that release recorded.
"""

import sys

import pytest

from tests.live.processes import printed
from tests.outside import RELEASED, RELEASES, needs_folder
from tests.selection import slow

pytestmark = [pytest.mark.live, needs_folder(RELEASED, "the data and scripts of earlier releases")]

# The scripts are frozen. They pass `filter` to `extractall`, which Python accepts only from 3.11.4 on.
RUN_SCRIPT = """
import os, runpy, sys, tarfile
if not hasattr(tarfile, "data_filter"):
    extractall = tarfile.TarFile.extractall
    tarfile.TarFile.extractall = lambda self, path, filter: extractall(self, path)
del sys.argv[0]
sys.path[0] = os.path.dirname(sys.argv[0])
runpy.run_path(sys.argv[0], run_name="__main__")
"""


@pytest.mark.parametrize("ending", ["killed", slow("stopped")])
@pytest.mark.parametrize("release", RELEASES)
def test_the_data_of_a_release_open_and_its_work_continues(release, ending):
    folder = RELEASED / release
    arguments = str(folder / "open_data.py"), str(folder / "data" / f"{ending}.tar.gz")
    assert printed([sys.executable, "-c", RUN_SCRIPT, *arguments]).splitlines()[-1].startswith("released: data opened")
