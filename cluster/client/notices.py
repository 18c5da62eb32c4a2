"""A client's warnings to the "kittiwake" logger about lost connections, lost sessions and unread streams."""

import asyncio
import logging
from collections.abc import Sequence

from cluster.client.core.inbox import Inbox
from cluster.client.core.protocol import ClientProtocol
from cluster.language.queue_policy import BLOCK, DROP_OLDEST
from cluster.wire.frames import SESSION_MOVES, Dropped

LOG = logging.getLogger("kittiwake")
FILTERS_NAMED = 3
REASONS_LOGGED = 16
"""Maximum distinct reasons for failed connection attempts that are logged per outage."""
FILTER_SHOWN = 100
MOVE_S = 10.0
"""How long the planned move of a durable session may take before it is logged as an outage."""
QUEUE_FULL = (
    "a full queue has dropped its oldest notifications, which `dropped` counts; publishers do not wait for a reader "
    "that stays away, or whose role may not slow them (limits.stall_ms)"
)


class Notices:
    """Writes one client's log messages and suppresses repeats."""

    def __init__(self, protocol: ClientProtocol) -> None:
        self._protocol = protocol
        self._lost_at: float | None = None
        self._sessions = 0
        self._reasons: set[str] = set()
        self._not_renewed = ""
        self._is_planned = False  # whether the latest outage began with a move of the durable session
        self._has_logged_full_queue = False

    def _is_routine(self) -> bool:
        if not self._is_planned or self._lost_at is None:
            return False
        return asyncio.get_running_loop().time() - self._lost_at < MOVE_S

    def lost(self, reason: str, *, reconnect: bool) -> None:
        """Log a lost connection, once per outage."""
        if self._lost_at is None:
            self._lost_at = asyncio.get_running_loop().time()
            then = "trying to connect again" if reconnect else "the client ends"
            self._is_planned = reconnect and reason.endswith(SESSION_MOVES)
            log = LOG.info if self._is_planned else LOG.warning
            log("%s: connection lost: %s; %s", self._protocol.client_id, reason, then)

    def unconfirmed(self, reason: str) -> None:
        """Warn that the client ends with publications whose loss no exception reports."""
        if count := self._protocol.publishing.unawaited:
            text = "%s: %s, and %d publications with ack='none' are unconfirmed and may be lost"
            LOG.warning(text, self._protocol.client_id, reason, count)

    def migration_interrupted(self) -> None:
        LOG.warning("%s: connection lost during a migration; notifications may be missed", self._protocol.client_id)
        if self._protocol.state != "open" and self._lost_at is None:  # `opened` reports the end of this outage
            self._lost_at = asyncio.get_running_loop().time()

    def not_connected(self, reason: str) -> None:
        """Log a failed reconnection attempt, unless the same reason was already logged during this outage."""
        if reason not in self._reasons and len(self._reasons) < REASONS_LOGGED and not self._is_routine():
            self._reasons.add(reason)
            LOG.warning("%s: cannot connect: %s; still trying", self._protocol.client_id, reason)

    def referred(self, url: str, trouble: str = "") -> None:
        """Log that a partner cluster serves the client, or why it does not."""
        outcome = f"which cannot serve this client: {trouble}" if trouble else "which serves this client now"
        LOG.warning("%s: the cluster is overloaded and refers to %s, %s", self._protocol.client_id, url, outcome)

    def renewed(self, failure: str) -> None:
        """Log a failed token renewal, unless the previous one failed for the same reason. "" means success."""
        if failure and failure != self._not_renewed:
            LOG.warning("%s: the token was not renewed: %s; still trying", self._protocol.client_id, failure)
        self._not_renewed = failure

    def opened(self, resumed: bool, *, has_streams: bool) -> None:
        """Log a reconnection and any resulting loss. `resumed` is whether the broker still had the durable session."""
        self._reasons.clear()
        if self._lost_at is not None:
            away_s = asyncio.get_running_loop().time() - self._lost_at
            log = LOG.info if resumed and self._is_routine() else LOG.warning
            self._lost_at, self._is_planned = None, False
            missed = "" if resumed or not has_streams else "; what others published in between is missed"
            log("%s: connected again after %.1f s%s", self._protocol.client_id, away_s, missed)
        sessions = self._protocol.sessions
        if sessions > max(self._sessions, 1):
            LOG.warning("%s: %s", self._protocol.client_id, self._protocol.session_change)
        self._sessions = sessions

    def dropped(self, frame: Dropped) -> None:
        """Warn of the losses that the program has not asked for with a policy."""
        if frame.reason in ("expired", "deleted"):
            self.deleted(frame.reason, frame.notifications)
        elif frame.reason in (DROP_OLDEST, "quota") and not self._has_logged_full_queue:
            inboxes = (self._protocol.delivery.inbox_of(number) for number, _ in frame.counts)
            if any(inbox is not None and inbox.policy == BLOCK for inbox in inboxes):
                self._has_logged_full_queue = True
                self.queue_full()

    def queue_full(self) -> None:
        LOG.warning("%s: %s", self._protocol.client_id, QUEUE_FULL)

    def deleted(self, cause: str, notifications: int) -> None:
        """Warn that the client's previous durable session has expired or was deleted before it was read."""
        text = "%s: the previous session %s with %d unread notifications; what was published since then is missed too"
        LOG.warning(
            text, self._protocol.client_id, "has expired" if cause == "expired" else "was deleted", notifications
        )

    def unread(self, inbox: Inbox) -> None:
        """Warn once that a stream is not being read, and say where its notifications accumulate."""
        if inbox.warned:
            return
        inbox.warned = True
        delivery = self._protocol.delivery
        waiting = list(inbox.queue) if delivery.positions is None else delivery.unsettled.waiting_for(inbox)
        if self._protocol.durable is None:
            where = "in this program, and those above its buffer limit are lost"
        elif self._protocol.sets_aside:
            where = "on the cluster's disk"
            if waiting and waiting[-1].initial:
                where += " once its retained messages have arrived, and block all other streams until then"
        else:
            where = "in this program, and block all other streams"
        advice = "read it, or close it"
        if inbox is delivery.left_behind and self._protocol.interrupted.keys().isdisjoint(inbox.numbers):
            advice = "an earlier program has left it: subscribe to it, or connect with held='close'"
        named = self._named(sorted(inbox.numbers))
        LOG.warning(
            "%s: nobody reads %s; %s wait %s; %s", self._protocol.client_id, named, f"{len(waiting):,}", where, advice
        )

    def warned(self, number: int, warning: str) -> None:
        LOG.warning("%s: subscription %d: %s", self._protocol.client_id, number, warning)

    def held(self) -> None:
        """Warn about durable subscriptions of an earlier program that this one has not resumed."""
        inbox = self._protocol.delivery.left_behind
        if inbox is not None:
            self.unread(inbox)

    def interrupted(self, inbox: Inbox) -> None:
        """Warn if an exception has ended this inbox's stream, and its durable subscriptions are still held."""
        protocol, text = self._protocol, "%s: nobody has resumed %s after an exception; resume it, or call close_held()"
        numbers = [one for one in protocol.left_behind if protocol.interrupted.get(one) is inbox]
        if numbers and protocol.requests.open_count and protocol.delivery.wide is None:  # an ended client has none open
            LOG.warning(text, protocol.client_id, self._named(numbers))

    def closing(self, numbers: Sequence[int]) -> None:
        """Log that `held="close"` is closing these subscriptions of an earlier program."""
        LOG.info("%s: closing %s, left by an earlier program", self._protocol.client_id, self._named(numbers))

    def _named(self, numbers: Sequence[int]) -> str:
        filters = map(self._protocol.requests.filter_of, numbers[:FILTERS_NAMED])
        shown = ", ".join(
            f"subscription {number} ({filter[:FILTER_SHOWN]})" for number, filter in zip(numbers, filters, strict=False)
        )
        more = len(numbers) - FILTERS_NAMED
        return f"{shown} and {more:,} more" if more > 0 else shown
