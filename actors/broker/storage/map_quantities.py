"""Decides whether a cluster's map finds quantities in the readings, so that an upgrade publishes nothing new.

The decision is made once, and stored in `StoredState.finds_quantities`. Releases before 0.22 found none. 0.22 did, but
recorded that only in the map's history. Without a history, the data of 0.21 look the same as those of 0.22.
"""

import contextlib
import sqlite3
from pathlib import Path
from typing import Final

from cluster.coordinator.stored_state import StoredState

HISTORY_FOLDER: Final = "history"
ALL_FOUND: Final = ""
"""The name by which a history index records that it covers the quantities found in the readings."""


def _indexes(directory: Path) -> list[Path]:
    return list((directory / HISTORY_FOLDER).glob("*.sqlite"))


def has_found_quantities(directory: Path) -> bool:
    """Return whether a history index in this data directory was filled by a map that finds quantities."""
    for path in _indexes(directory):
        with contextlib.suppress(sqlite3.Error), contextlib.closing(sqlite3.connect(path)) as index:
            if index.execute("select 1 from quantity where name = ?", (ALL_FOUND,)).fetchall():
                return True
    return False


def with_map_decision(stored: StoredState | None, directory: Path) -> StoredState:
    """Return the state with which a coordinator starts, in which `finds_quantities` is decided."""
    stored = stored or StoredState()
    if stored.finds_quantities is None:
        stored.finds_quantities = not _indexes(directory) or has_found_quantities(directory)
    return stored
