"""The choices of one run, and the names of the processes, lanes and disks in them."""

from __future__ import annotations

import shlex
from dataclasses import dataclass

from cluster.messages import ACCESS_POINT, CONNECTION_POINT, COORDINATOR_PEER, EXIT_POINT, MATCHER, Peer
from tests.sim.explorer.states import CLIENTS

LAYERS = {CONNECTION_POINT: "cp", ACCESS_POINT: "ap", MATCHER: "ma", EXIT_POINT: "ep"}
BEFORE, STUCK = "before", "stuck"
"""Two steps that are points in time: before the operation, and when it has had time to wait for the held lane."""


def name_of(thing):
    """Name a process or its disk, such as `cp2`, or a lane, such as `ep0>cp2`."""
    if type(thing) is not Peer:
        return ">".join(map(name_of, thing))
    return "coordinator" if thing == COORDINATOR_PEER else f"{LAYERS[thing.layer]}{thing.slot}"


@dataclass(frozen=True)
class Crash:
    """is_late: the publishers are cut off with the crash, and retransmit only after the operation."""

    victim: str
    step: str
    is_late: bool = False


@dataclass(frozen=True)
class Schedule:
    """seed: decides the order of the deliveries that the other fields leave open."""

    operation: str
    clients: tuple[str, ...]
    seed: int = 0
    hold: str = ""
    crash: Crash | None = None

    def command(self):
        words = ["--operation", self.operation, "--first", str(self.seed)]
        words += ["--clients", ",".join(self.clients)] if self.clients != tuple(CLIENTS) else []
        words += ["--hold", self.hold] if self.hold else []
        if self.crash:
            words += ["--crash", self.crash.victim, "--step", self.crash.step, *["--late"] * self.crash.is_late]
        return f"python -m tests.sim.explorer --replay {shlex.join(words)}"
