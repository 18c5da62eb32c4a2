"""Locates test data that is not part of the repository: third-party suites, real readings and released data."""

from __future__ import annotations

from pathlib import Path

import pytest

SHARED = Path(__file__).parents[2] / "shared"
RELEASED = SHARED / "released"
RELEASES = sorted(script.parent.name for script in RELEASED.glob("*/open_data.py"))
"""The commits of earlier releases. Each has a folder in RELEASED."""


def needs_folder(folder: Path, content: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test if the folder is missing. The reason names the folder and its content."""
    return pytest.mark.skipif(not folder.is_dir(), reason=f"put {content} into {folder}")
