"""Locates the stored data of all releases, and installs the baseline: the release whose programs must keep working."""

import subprocess

import pytest
from packaging.version import Version

from tests.support.manual import ROOT, page

BASELINE = "a88b3de20"
"""The baseline's commit."""
BASELINE_VERSION = "0.26.0"
BASELINE_PYTHON = "3.11"
"""The oldest Python that the baseline supports."""

RELEASED = ROOT / "tests" / "released"
RELEASES = sorted(path.parents[1].name for path in RELEASED.glob("*/data/expected.json"))
"""The folders in RELEASED, each named COMMIT or COMMIT-VERSION."""
NEWEST = max(RELEASES, key=lambda name: Version(name.partition("-")[2] or "0"))
DATA_DIRECTORIES = [
    (release, ending)
    for release in RELEASES
    for ending in ("killed", "stopped")
    if (RELEASED / release / "data" / f"{ending}.tar.gz").exists()
]
"""The archived data directories, by release and by how their cluster ended."""


def changelog_since_baseline():
    """Return the part of the changelog that describes the releases after the baseline."""
    later, heading, _ = page("changelog.md").partition(f"\n## {BASELINE_VERSION}")
    assert heading, f"docs/changelog.md has no section for {BASELINE_VERSION}"
    return later


def check_out(commit, folder, paths=(":!tests", ":!docs")):
    """Write files of an earlier commit to `folder`: by default, its source."""
    if not (ROOT / ".git").exists() or (ROOT / ".git/shallow").exists():
        pytest.skip("needs the commits of earlier releases: clone the whole history")
    archive = subprocess.check_output(["git", "archive", commit, *paths], cwd=ROOT)
    subprocess.run(["tar", "-x"], cwd=folder, input=archive, check=True)


def install_release(commit, folder, *extras):
    """Install an earlier commit's wheel on the baseline's Python, and return the virtual environment in `folder`."""
    source, venv = folder / "source", folder / "venv"
    source.mkdir()
    check_out(commit, source)
    # In that folder, uv applies the versions of the dependencies with which the release was tested.
    subprocess.run(["uv", "venv", "-q", "--python", BASELINE_PYTHON, venv], cwd=source, check=True)
    requirement = f"kittiwake[{','.join(extras)}] @ {source.as_uri()}"
    subprocess.run(["uv", "pip", "install", "-q", "--python", venv, requirement], cwd=source, check=True)
    return venv
