"""Locates what tests need outside the repository: programs, third-party suites, real readings and released data."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from bench.common.servers import find_program

SHARED = Path(__file__).parents[3] / "shared"
RELEASED = SHARED / "released"
RELEASES = sorted(script.parent.name for script in RELEASED.glob("*/compare.py"))
"""The commits of earlier releases. Each has a folder in RELEASED."""
DATA_DIRECTORIES = [
    (release, ending)
    for release in RELEASES
    for ending in ("killed", "stopped")
    if (RELEASED / release / "data" / f"{ending}.tar.gz").exists()
]
"""The archived data directories, by release and by how their cluster ended."""


def needs_folder(folder: Path, content: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test if the folder is missing. The reason names the folder and its content."""
    return pytest.mark.skipif(not folder.is_dir(), reason=f"put {content} into {folder}")


needs_releases = needs_folder(RELEASED, "the data and scripts of earlier releases")


def needs_programs(*names: str) -> None:
    """Skip the running test if one of these programs is not installed."""
    try:
        for name in names:
            find_program(name)
    except FileNotFoundError as error:
        pytest.skip(str(error))


PREFIX = Path(sys.prefix, "node")

NODE = shutil.which("node", path=PREFIX / "bin") or "node"
