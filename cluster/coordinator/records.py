"""The cluster's lifecycle states, and the coordinator's record of each broker process (slice)."""

from dataclasses import dataclass, field
from enum import Enum

from cluster.health.verdict import STARVED_GAUGE, WAIT_GAUGE
from cluster.messages import Join, Member, Peer, Report, Witnesses

STALL_MS = 250
"""The gap between clock ticks above which the coordinator assumes that it was stalled itself.

Apart from its sleeps, which do not count, ticks are 50 ms apart. A stall does not count as missed heartbeats.
"""
LATE_MS = 600
"""The silence from which a slice counts as late. A slice that sleeps sends a heartbeat within 550 ms."""


class State(Enum):
    """The cluster's lifecycle state; `machine.py` describes each value."""

    GATHERING = "gathering"
    INSTALLING = "installing"
    RESUMING = "resuming"
    SERVING = "serving"
    STOPPING = "stopping"


@dataclass(slots=True)
class SliceRecord:
    """The coordinator's record of one broker process (slice)."""

    incarnation: int
    heard_ms: int
    """When the last message from this process arrived; initially, when its start was requested."""
    node: str = ""
    """The id of the Ray node on which the process was placed, or "" if the coordinator has not chosen one."""
    is_starting: bool = False
    """Whether this coordinator has requested the process's start, and the process has neither joined nor failed."""
    join: Join | None = None  # the slice's addresses; None until it has joined, and after it is killed
    connected: bool = True  # whether its lane to the coordinator is up
    view_sent: bool = False  # whether a slice that scaling adds has been sent the view
    installed: bool = False  # whether it has installed the view and connected to its peers
    move_request: int = 0
    """The number of the pending request to migrate this connection point's clients away, or 0 if there is none."""
    needs_flush: bool = False
    """Whether this connection point waits for a barrier."""
    emptied: bool = False
    """Whether this connection point's last client has left since it was asked to migrate its clients."""
    is_closing: bool = False
    """Whether the cluster stops, and this connection point has yet to reply ClientsClosed."""
    left: bool = False
    """Whether this leaving process has delivered all its messages and can be stopped."""
    dead: bool = False
    """Whether the process is dead and has yet to be replaced.

    Set if the process dies while a restarted coordinator is waiting for the processes to rejoin.
    """
    former_peers: tuple[Member, ...] = ()
    """The processes for which this one may have missed Gone, until `repeat_gone` has settled that."""
    accepts_clients: bool = False
    witnesses_sent: Witnesses | None = None  # the last list of machines sent for its fence (`membership/fence.py`)
    users_sent: int = 0
    users_version: int = 0
    """The user list version that this connection point has applied; `users_sent` is the latest sent to it."""
    reload_sent: int = 0  # the same pair for configuration changes
    reload_version: int = 0
    conditions_sent: int = 0  # and for the list of conditions
    conditions_version: int = 0
    counters: dict[str, int] = field(default_factory=dict)  # from the latest heartbeat
    measured: Report | None = None  # the latest metrics report
    measured_before: Report | None = None  # the previous one, for computing rates
    process: str = ""
    """The `Spawn.process` of this incarnation. After a failed start, the process in which to try again."""

    @property
    def has_joined(self) -> bool:
        """Whether the slice has sent Join to this coordinator, and has not been killed since."""
        return self.join is not None

    @property
    def is_running(self) -> bool:
        return self.is_starting or self.has_joined

    @property
    def is_busy(self) -> bool:
        """Whether the slice reports that it lacks the CPU time to read its input promptly."""
        return STARVED_GAUGE in self.counters or f"{WAIT_GAUGE}:input" in self.counters

    @property
    def moving(self) -> bool:
        """Whether this connection point's clients have been asked to migrate to other connection points."""
        return self.move_request > 0

    def member(self, peer: Peer) -> Member:
        """Return this process's identity and address, as listed in a cluster view."""
        assert self.join is not None, f"{peer} has not joined"
        return Member(peer.layer, peer.slot, self.join.incarnation, self.join.host, self.join.port)
