"""Counts a process's work in units that do not depend on the machine's speed.

The functions run inside the measured processes, and wrap only code that a baseline has too.
"""

import cProfile
import ctypes
import os
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

from actors.broker.runtime.lanes import Lanes
from actors.broker.storage import session_store
from actors.broker.storage.session_writer import Writer
from cluster.messages import COORDINATOR, EXIT_POINT, Publications

_counts: Counter[str] = Counter()
_profile = cProfile.Profile()
_wrappers = ExitStack()  # removes them, or they would count as calls


def _before(owner: Any, name: str, count: Callable[..., None]) -> None:
    original = getattr(owner, name)

    def counted(*arguments: Any) -> Any:
        count(*arguments)
        return original(*arguments)

    setattr(owner, name, counted)
    _wrappers.callback(setattr, owner, name, original)


def _count_message(lanes: Lanes, peer: Any, message: Any, *_: Any) -> None:
    link = lanes.links.get(peer)
    _counts["rounds"] += type(message) is Publications
    _counts["lane_messages"] += link is not None and link.outgoing is None and peer.layer != COORDINATOR


def count_batches(_roles: object) -> None:
    """Start counting rounds, messages to other processes, journal batches, and rows of the session tables."""
    _before(Lanes, "send", _count_message)
    _before(Writer, "write", lambda *_: _counts.update(journal_batches=1))
    _before(session_store, "put", lambda _database, _table, rows: _counts.update(rows=len(rows)))


def count_calls(_roles: object) -> None:
    """Start counting the event loop's calls. This slows the process, which makes its batches larger."""
    _profile.enable()


def totals(roles: Mapping[str, Any]) -> Counter[str]:
    """Return the counts since the start of the process, and stop counting."""
    _wrappers.close()
    _profile.disable()
    counts = _counts.copy()
    for entry in _profile.getstats():
        counts["builtin_calls" if isinstance(entry.code, str) else "python_calls"] += entry.callcount
    if "SLOW_TIME_FILE" in os.environ:
        counts["syncs"] = ctypes.c_long.in_dll(ctypes.CDLL(None), "syncs").value
    if EXIT_POINT in roles:
        counts["sealed_rows"] = roles[EXIT_POINT].machine.gauges().get("output_rows", 0)
    return counts
