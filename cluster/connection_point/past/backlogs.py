"""Reports to the exit points which rows the sinks have yet to read, so that a short disk does not cost them these rows.

Other subscriptions with `since` do not count, or any absent client could keep the disk full for all publishers.
"""

from collections.abc import Mapping

from cluster.config.sinks import Sink
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.replay import Replay
from cluster.messages import EXIT_POINT, NameClients, Offsets, Peer, Send
from cluster.users.names import configured_sink


class BacklogReports:
    """The exit points of a cluster that starts with sinks delete nothing early until they have these reports."""

    def __init__(self, membership: Membership, out: Output, *, has_sinks: bool) -> None:
        self._membership = membership
        self._out = out
        self._is_awaited = has_sinks  # stays set if a reload removes the sinks
        self._sent: tuple[int, tuple[Offsets, ...]] | None = None  # the epoch, and the positions

    def recover(self) -> None:
        """Send the next report in any case, because an exit point may have restarted."""
        self._sent = None

    def tick(self, replays: Mapping[Replay, Session], sinks: Mapping[str, Sink]) -> None:
        self._is_awaited |= bool(sinks)
        view = self._membership.view
        if view is None or not (self._is_awaited and self._membership.can_route):
            return
        backlogs = tuple(
            replay.cursor.offsets
            for replay, session in replays.items()
            if replay.is_behind and replay.failure is None and configured_sink(session.client_id, sinks) is not None
        )
        if (view.epoch, backlogs) != self._sent:
            self._sent = view.epoch, backlogs
            report = NameClients([], [], backlogs=backlogs)
            self._out += [Send(Peer(EXIT_POINT, slot), report) for slot in view.exit_points]
