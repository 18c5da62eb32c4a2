"""The choices of one run, and the names of the processes, lanes and disks in them."""

import shlex
from dataclasses import dataclass

from cluster.messages import ACCESS_POINT, CONNECTION_POINT, COORDINATOR_PEER, EXIT_POINT, MATCHER, Peer
from tests.sim.explorer.states import CLIENTS

LAYERS = {CONNECTION_POINT: "cp", ACCESS_POINT: "ap", MATCHER: "ma", EXIT_POINT: "ep"}
BEFORE, STUCK, END = "before", "stuck", "end"
"""Steps that are points in time: before the operation, when it has had time to wait for the held lane, and after it."""
POWER, STOP, LEAVE, RELOAD = "power", "stop", "leave", "reload"
LATE_USERS = ",late-users"


def name_of(thing):
    """Name a process or its disk, such as `cp2`, or a lane, such as `ep0>cp2`."""
    if type(thing) is not Peer:
        return ">".join(map(name_of, thing))
    return "coordinator" if thing == COORDINATOR_PEER else f"{LAYERS[thing.layer]}{thing.slot}"


@dataclass(frozen=True)
class Setup:
    """has_output: the matched output has every publication, and the publishers that stay use `ack="stored"`."""

    has_output: bool = False
    shares_ports: bool = False
    has_users: bool = False


SETUPS = {"stored": Setup(has_output=True), "defaults": Setup(), "users": Setup(shares_ports=True, has_users=True)}


@dataclass(frozen=True)
class Fault:
    """What happens at a step. Some devices die or leave with every fault. The actions are:

    cp2, coordinator   This process crashes.
    power, stop        All processes crash, or the cluster stops cleanly, and it then starts again. With `stop=4`, it is
                       configured for four connection points by then. With `stop,late-users` or `stop=4,late-users`,
                       the users arrive after the recovery.
    leave              Nothing else happens.
    reload             The users change.

    is_late: the publishers are cut off with the fault, and retransmit only after the operation.
    """

    action: str
    step: str
    is_late: bool = False

    @property
    def kind(self):
        """The action without its arguments."""
        return self.action.removesuffix(LATE_USERS).partition("=")[0]

    @property
    def size(self):
        """The number of connection points after a restart, or 0 if the configuration stays."""
        return int(self.action.removesuffix(LATE_USERS).partition("=")[2] or 0)

    @property
    def has_late_users(self):
        return self.action.endswith(LATE_USERS)


@dataclass(frozen=True)
class Schedule:
    """seed: decides the order of the deliveries that the other fields leave open.

    faults: none, one, or two. The second fault's steps are counted from the first fault.
    """

    operation: str
    clients: tuple[str, ...]
    seed: int = 0
    setup: str = "stored"
    hold: str = ""
    faults: tuple[Fault, ...] = ()

    def command(self):
        words = ["--operation", self.operation, "--setup", self.setup, "--first", str(self.seed)]
        words += ["--clients", ",".join(self.clients)] if self.clients != tuple(CLIENTS) else []
        words += ["--hold", self.hold] if self.hold else []
        for fault in self.faults:
            words += ["--fault", fault.action, "--step", fault.step]
        words += ["--late"] * any(one.is_late for one in self.faults)
        return f"python -m tests.sim.explorer --replay {shlex.join(words)}"
