"""What the parts of a connection point share: its view, its clients, what is to be done, and what is counted."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

from cluster.config import Config
from cluster.connection_point.delivery.client_names import ClientNames
from cluster.connection_point.delivery.queue.outbox import REASONS
from cluster.connection_point.delivery.queue.recent import Recent
from cluster.connection_point.records import Connection, Session
from cluster.connection_point.subscribing.filter_quota import FilterQuotas
from cluster.messages import ACCESS_POINT, Definition, Instruction, Message, Peer, Send, SendClient
from cluster.users.gate import Gate
from cluster.view import View
from cluster.view.routing import access_point_of
from cluster.wire import frames
from cluster.wire.codec import encode_frame
from cluster.wire.sequences import Watermarks

DROPPED_FOR = {reason: f"dropped_{reason.removeprefix('drop_')}" for reason in REASONS}
"""Counters by reason; `dropped` is their sum."""
LOGINS_FOR = {
    "accepted": "logins_accepted",
    "wrong": "logins_wrong",
    "expired": "logins_expired",
    "client_id": "logins_client_id",
    "too_many": "logins_too_many",
    "unavailable": "logins_unavailable",
}
"""Counters by outcome."""
PUBLISHERS_REMEMBERED = 1_000_000
"""Whose last delivered sequence is kept; about 200 bytes each."""


ANSWERED_KEPT = 4096


class Shared:
    """What every part of one connection point may read and write.

    view, next:   the view that is served, and the one that is prepared.
    recovering:   from Recover to Resume: nothing is sent to access points but what Rebuild asks for.
    gate:         who may log in, and do what.
    conditions:   by name, the defined conditions that see all readings; others are known to their definers alone.
    filter_quotas: what the filters of each user take.
    now_ms:       on the clock of Tick. time_us: the time of day, microseconds since 1970, about.
    connections:  by number; sessions: by their own, durable ones without a connection included.
    by_client_id: the sessions that have a connection.
    touched:      by number, the sessions with something to write at the end of the round.
    watermarks:   of what was delivered here.
    answered:     when clients asked for the changes that were answered, microseconds since 1970, the last ones;
                  whoever measures takes them out.
    stores:       whether there is a matched output, for which a publication may ask to be stored; naming: its clients.
    out:          what is to be done, in order; taken after each event.
    """

    def __init__(self, slot: int, config: Config, key: bytes = b"") -> None:
        self.slot = slot
        self.gate = Gate(key)
        self.conditions: dict[str, Definition] = {}
        self.filter_quotas = FilterQuotas()
        self.limits = config.client_limits
        self.flow = config.flow
        self.timing = config.timing
        self.now_ms = 0
        self.time_us = 0
        self.view: View | None = None
        self.next: View | None = None
        self.recovering = False
        self.connections: dict[int, Connection] = {}
        self.sessions: dict[int, Session] = {}
        self.by_client_id: dict[str, Session] = {}
        self.touched: dict[int, Session] = {}
        self.watermarks = Watermarks(PUBLISHERS_REMEMBERED)
        self.recent = Recent()
        self.answered: deque[int] = deque(maxlen=ANSWERED_KEPT)
        self.stores = config.output.path is not None
        self.client_names = ClientNames(self.stores)
        self.out: list[Instruction] = []
        self.counters = dict.fromkeys(
            (
                *("accepted", "acknowledged", "rejected", "notifications", "duplicates", "connections", "sessions"),
                *("refused", "sent_again", "valid_given", "slow_disconnected", "dropped", *DROPPED_FOR.values()),
                *("dropped_quota", "redelivered", "dead_letters", *LOGINS_FOR.values()),
                *("refused_publish", "refused_receive", "refused_subscriptions", "refused_valid"),
                *("throttled_publish_us", "throttled_filters_us"),
                *("folded", "told", "told_late", "fold_restarts"),
            ),
            0,
        )

    def write(self, session: Session, frame: frames.Frame) -> None:
        """Send the frame to the session's client, if it is connected."""
        if session.connection is None:
            return
        if session.greeting is not None and isinstance(frame, frames.Ping | frames.Move):
            return  # Welcome comes first; a Ping or Move before it is sent again later, or is not needed
        self.out.append(SendClient(session.connection, encode_frame(frame)))

    def count_drops(self, counts: Mapping[str, int]) -> None:
        """Add dropped notifications, by reason, to the counters."""
        for reason, count in counts.items():
            self.counters["dropped"] += count
            self.counters[DROPPED_FOR[reason]] += count

    def tell_drops(self, session: Session) -> None:
        """Tell the client what its outbox has dropped since it was last told, unless it does not read."""
        if not session.outbox.drops or session.connection is None:
            return
        connection = self.connections.get(session.connection)
        if connection is None or connection.full_ms is not None:
            return
        session.told_ms = self.now_ms
        self.count_drops(session.outbox.drops.take_counts())
        for reason, drops in session.outbox.drops.take().items():
            self.write(session, frames.Dropped(reason, drops.notifications, sorted(drops.counts.items())))

    def relay(self, message: Message) -> None:
        """Send a message to other connection points, through an access point."""
        assert self.view is not None, "something to relay before a view"
        self.out.append(Send(Peer(ACCESS_POINT, access_point_of(self.view, self.slot)), message))

    def rebind(self, view: View) -> None:
        """Send each client's traffic through its access point in this view from here on."""
        for session in self.sessions.values():
            session.access_point = Peer(ACCESS_POINT, access_point_of(view, session.key))
