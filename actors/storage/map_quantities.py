"""Decides whether a cluster's map finds quantities and positions, so that an upgrade publishes nothing new.

The decision on quantities is made once, and stored in `StoredState.finds_quantities`. Releases before 0.22 found none.
0.22 did, but recorded that only in the map's history. Without a history, the data of 0.21 look like those of 0.22.

A new cluster also leaves a file beside the history, which lets the public map show the positions of all readings.
Without that file, as after a restore, the map shows less and warns.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from pathlib import Path
from typing import Final

from cluster.coordinator.stored_state import StoredState

HISTORY_FOLDER: Final = "history"
ALL_FOUND: Final = ""
"""The name by which a history index records that it covers the quantities found in the readings."""
ALL_POSITIONS: Final = "all-positions"


def _indexes(directory: Path) -> list[Path]:
    return list((directory / HISTORY_FOLDER).glob("*.sqlite"))


def has_found_quantities(directory: Path) -> bool:
    """Return whether a history index in this data directory was filled by a map that finds quantities."""
    for path in _indexes(directory):
        with contextlib.suppress(sqlite3.Error), contextlib.closing(sqlite3.connect(path)) as index:
            if index.execute("select 1 from quantity where name = ?", (ALL_FOUND,)).fetchall():
                return True
    return False


def began_with_positions(directory: Path) -> bool:
    """Return whether the cluster was created by a release whose map takes positions from all readings."""
    return os.path.exists(directory / HISTORY_FOLDER / ALL_POSITIONS)


def with_map_decision(stored: StoredState | None, directory: Path) -> StoredState:
    """Return the state with which a coordinator starts, in which `finds_quantities` is decided."""
    if stored is None and not _indexes(directory):
        with contextlib.suppress(OSError):
            (directory / HISTORY_FOLDER).mkdir(mode=0o700, exist_ok=True)
            (directory / HISTORY_FOLDER / ALL_POSITIONS).touch()
    stored = stored or StoredState()
    if stored.finds_quantities is None:
        stored.finds_quantities = not _indexes(directory) or has_found_quantities(directory)
    return stored
