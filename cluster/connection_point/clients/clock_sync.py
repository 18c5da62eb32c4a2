"""Orders a device's rows in the matched output when the device changes from one exit point's log to another.

An MQTT publication is written by the exit point of its connection point, and readers merge the logs by their stamps
(`exit_point/release_clock.py`). A *sync* makes every row that is written after it follow every row from before it:

1. The connection point asks each exit point for its latest stamp.
2. It has the exit points that are behind advance to the highest.

A sync separates the acknowledgement of a device's publications from its next ones, wherever their logs may differ: at a
login, before a move, and after a QoS 2 retransmission to the original's exit point. All that wait share the next sync.

Passing stamps along with acknowledgements and logins would save these messages, but order would then depend on the
coordinator, which a login does not wait for.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages import EXIT_POINT, ClockSynced, Peer, Send, Stamp, SyncClock
from cluster.view import View

WAIT_MS: Final = 5000
"""How long a client waits for a silent exit point. Its rows then keep their order if the clocks differ by less."""


class _Waiting(NamedTuple):
    ticket: int
    action: Callable[[], None]
    since_ms: int


def spans_logs(view: View) -> bool:
    """Return whether a device can have rows in two logs while this view is current."""
    return len(view.connection_points) > 1 and len(view.exit_points) > 1


class ClockSync:
    """Runs one sync at a time. A *ticket* is the number of a sync.

    Args:
        former: Returns the previous view during a transition, while access points may still route by it.
    """

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        out: Output,
        former: Callable[[], View | None],
        *,
        has_output: bool,
    ) -> None:
        self._membership = membership
        self._clock = clock
        self._out = out
        self._former = former
        self._has_output = has_output
        self.linked: set[Peer] = set()  # the exit points whose lane is up
        self.highest: Stamp = 0, 0
        """The stamp to which the last completed sync has advanced all exit points."""
        self._wanted = self._done = 0  # tickets
        self.is_due = False  # whether a sync was requested in this round
        self._request: SyncClock | None = None
        self._unanswered: set[Peer] = set()
        self._stamps: dict[Peer, Stamp] = {}
        self._waiting: dict[int | None, _Waiting] = {}  # by connection

    def _views(self) -> list[View]:
        return [view for view in (self._former(), self._membership.view, self._membership.next) if view is not None]

    def request(self) -> int:
        """Return the ticket of a sync that begins no earlier than now."""
        if not (self._has_output and any(map(spans_logs, self._views()))):
            return 0
        ticket = self._wanted = self._done + (1 if self._request is None else 2)
        self.is_due = True
        return ticket

    def begin(self) -> None:
        """Begin the sync that is due, unless one is running. At the end of the round, all its logins share that."""
        self.is_due = False
        self._step()

    def has(self, ticket: int) -> bool:
        return ticket <= self._done

    def after(self, connection: int | None, action: Callable[[], None]) -> None:
        """Call `action` after a sync, or for a connection after WAIT_MS. It replaces that connection's last action."""
        if self.has(ticket := self.request()):
            action()
        else:
            self._waiting[connection] = _Waiting(ticket, action, self._clock.now_ms)

    def lane_up(self, peer: Peer) -> None:
        """Record a lane, and repeat the request to an exit point that may have been replaced."""
        if peer.layer == EXIT_POINT:
            self.linked.add(peer)
            if self._request is not None and peer in self._unanswered:
                self._out.append(Send(peer, self._request))

    def answered(self, peer: Peer, answer: ClockSynced) -> None:
        if self._request is not None and answer.request == self._request and peer in self._unanswered:
            self._unanswered.remove(peer)
            self._stamps[peer] = answer.latest
            if not self._unanswered:
                self._step()
                self._run_due()

    def tick(self) -> None:
        """Stop waiting for the exit points that have left, and end the waits that have lasted too long."""
        if self._request is not None:
            self._unanswered &= self._exit_points()
            self._step()
            self._run_due()

    def deadline_ms(self) -> Deadline:
        return soon_if(self._request is not None)

    def _exit_points(self) -> set[Peer]:
        """Return the exit points that can have rows of the present epochs. A new one has none before its lane is up."""
        assert self._membership.view is not None, "a sync before a view"
        others = {peer for view in self._views() for peer in view.peers(EXIT_POINT)} & self.linked
        return {*self._membership.view.peers(EXIT_POINT), *others}

    def _step(self) -> None:
        while not self._unanswered and self._done < self._wanted:
            if self._request is None:
                self._stamps = {}
                self._send(None, self._exit_points())
            elif self._request.floor is None:
                floor = max(self._stamps.values(), default=self.highest)
                self._send(floor, {peer for peer, stamp in self._stamps.items() if stamp < floor})
            else:
                self._done, self.highest, self._request = self._done + 1, self._request.floor, None

    def _run_due(self) -> None:
        oldest_ms = self._clock.now_ms - WAIT_MS
        due = [
            connection
            for connection, one in self._waiting.items()
            if self.has(one.ticket) or (connection is not None and one.since_ms <= oldest_ms)
        ]
        for one in [self._waiting.pop(connection) for connection in due]:
            one.action()

    def _send(self, floor: Stamp | None, peers: set[Peer]) -> None:
        self._request, self._unanswered = SyncClock(self._done + 1, floor), peers
        self._out += [Send(peer, self._request) for peer in sorted(peers & self.linked)]
