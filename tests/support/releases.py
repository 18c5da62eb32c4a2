"""Locates the programs and stored data of earlier releases."""

from packaging.version import Version

from tests.support.manual import ROOT

RELEASED = ROOT / "tests" / "released"
RELEASES = sorted(script.parent.name for script in RELEASED.glob("*/compare.py"))
"""The folders in RELEASED, each named COMMIT or COMMIT-VERSION."""
NEWEST = max(RELEASES, key=lambda name: Version(name.partition("-")[2] or "0"))
DATA_DIRECTORIES = [
    (release, ending)
    for release in RELEASES
    for ending in ("killed", "stopped")
    if (RELEASED / release / "data" / f"{ending}.tar.gz").exists()
]
"""The archived data directories, by release and by how their cluster ended."""
