"""Filters the output that Ray forwards to the launcher's process.

Log lines from the cluster's processes go to stderr. Ray's notice for each dead process is dropped, because the cluster
reports failures itself. Ray has no option for this, so one private function is wrapped. If that function is missing,
the output is left unfiltered.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from typing import Any

from actors.supervision.supervisor import deaths

log = logging.getLogger("kittiwake")


@contextlib.contextmanager
def ray_output(*, show_deaths: bool) -> Iterator[None]:
    """Filter Ray's output within the block. Log lines about dead processes appear only with `show_deaths`."""
    from ray._private import worker

    original: Any = getattr(worker, "print_to_stdstream", None)
    if original is None:  # this Ray version lacks the function; leave the output unfiltered
        yield
        return

    def show(data: dict[str, Any], *arguments: Any, **options: Any) -> None:
        lines = data.get("lines", [])
        if data.get("pid") == "raylet":
            log.debug("Ray: %s", lines)
            return
        if not show_deaths:
            lines = [line for line in lines if f" {deaths.name}: " not in line]
        if lines:
            original({**data, "lines": lines, "is_err": True}, *arguments, **options)

    module: Any = worker
    module.print_to_stdstream = show
    try:
        yield
    finally:
        module.print_to_stdstream = original
