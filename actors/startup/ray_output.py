"""Filters what Ray prints in the process that keeps a cluster up.

The log lines of the cluster's processes go to stderr. The paragraph that Ray prints on stdout for each process that
dies is left out, as the cluster reports deaths itself. Ray has no option for this, so one private function is
wrapped; without it the output is merely unfiltered.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from typing import Any

from actors.supervision.supervisor import deaths

log = logging.getLogger("kittiwake")


@contextlib.contextmanager
def ray_output(*, tell_deaths: bool) -> Iterator[None]:
    """Filter within the block; Ray must be imported. tell_deaths: whether log lines about dead processes are shown."""
    from ray._private import worker

    original: Any = getattr(worker, "print_to_stdstream", None)
    if original is None:  # this version of Ray has no such function: it is not filtered
        yield
        return

    def show(data: dict[str, Any], *arguments: Any, **options: Any) -> None:
        lines = data.get("lines", [])
        if data.get("pid") == "raylet":
            log.debug("Ray: %s", lines)
            return
        if not tell_deaths:
            lines = [line for line in lines if f" {deaths.name}: " not in line]
        if lines:
            original({**data, "lines": lines, "is_err": True}, *arguments, **options)

    module: Any = worker
    module.print_to_stdstream = show
    try:
        yield
    finally:
        module.print_to_stdstream = original
