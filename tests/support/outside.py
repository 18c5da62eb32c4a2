"""Locates what tests need outside the repository: programs, third-party suites and real readings."""

import os
import shutil
import sys
from pathlib import Path

import pytest

from bench.common.servers import find_program

SHARED = Path(__file__).parents[3] / "shared"
MADRID_2017 = SHARED / "data" / "madrid-air-2017"
KUBERAY_CRD = os.environ.get("KITTIWAKE_KUBERAY_CRD")
PREFIX = Path(sys.prefix, "node")
"""Where `.ci/node-clients` installs its packages."""
NODE = shutil.which("node", path=Path(sys.prefix, "bin")) or "node"  # see .ci/toolchain


def needs_folder(folder: Path, content: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test if the folder is missing. The reason names the folder and its content."""
    return pytest.mark.skipif(not folder.is_dir(), reason=f"put {content} into {folder}")


needs_madrid = needs_folder(MADRID_2017, "Madrid's files of 2017")


def needs_programs(*names: str) -> None:
    """Skip the running test if one of these programs is not installed."""
    try:
        for name in names:
            find_program(name)
    except FileNotFoundError as error:
        pytest.skip(str(error))
