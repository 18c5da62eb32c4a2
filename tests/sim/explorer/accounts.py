"""What each client is owed. The swarm's ledger checks it, apart from the exceptions that the manual lists."""

from math import inf

from tests.sim.client import require
from tests.sim.combined.ledger import Account, Delivery
from tests.sim.combined.messages import number_in
from tests.sim.combined.roles import BOSS, Login, Rights

SESSION_ENDS = "A session ends with its connection"
INTERRUPTED = "A crash interrupts a message that is not yet acknowledged to its publisher"
EXCEPTIONS = {
    "crashed": SESSION_ENDS,
    "crashed in a move": SESSION_ENDS,
    "cannot be passed": SESSION_ENDS,
    "forwarded": SESSION_ENDS,
    "cut off": SESSION_ENDS,
    "past again": SESSION_ENDS,
    "opened before": INTERRUPTED,
    "shared repeat": INTERRUPTED,
    "next session": INTERRUPTED,
    "late value": INTERRUPTED,
    "QoS 0 in flight": "The message needs no acknowledgement",
    "redelivered": "The receiver's acknowledgement is lost",
    "quota": "A queue is full",
}
"""The only excuses, each with the title of its exception in docs/reference/guarantees.md."""
QUEUE_BYTES, BULK_BYTES = 40_000, 4_000
"""The quota of every queue, and the size of the messages that fill it for some clients."""
STORING_S = 0.3
"""The time in which a subscriber's acknowledgement reaches the disk."""
GUEST = Login("guest")
GUEST_RIGHTS = Rights(receives=("half", 0)), Rights(receives=("half", 1))
"""What that user may receive before a reload of the users, and after it."""


class Subscribed(Account):
    """The account of a subscription to the topics that begin with `prefix`.

    is_complete: it is owed the messages from before its start too, and so misses none after a lost connection.
    drops: its policy drops the oldest messages when its queue is full.
    """

    def __init__(self, site, name, prefix="t/", login=BOSS, *, is_complete=False, is_group=False, drops=False):
        super().__init__(site.ledger, name, login, is_group=is_group)
        self._prefix, self._is_complete, self._drops = prefix, is_complete, drops
        self._excused_from, self._excused_until, self._opened, self._seen = inf, -inf, inf, {}
        self._acknowledged = {}  # when each message's first delivery was acknowledged
        self._requests, self._confirmed = 0, inf  # the MQTT client's SUBSCRIBEs, and the time of the last one's SUBACK
        self._former, self._last_before = set(), {}  # what only its former sessions have received, and how far
        self.since = -inf if is_complete else inf

    def excuse(self, exception, since=-inf):
        """Owe nothing until the next `confirm`, because the session has ended in a way that the manual lists."""
        self._run.excuse(self.name, exception)
        self._excused_from = min(self._excused_from, since)
        self._excused_until, self._opened = -inf if self._is_complete else inf, inf

    def skip_in_flight(self, since, until):
        """Allow this period's QoS 0 messages to be missing, because the broker may have sent them before a failure."""
        self._run.excuse(self.name, "QoS 0 in flight")
        self._excused_from, self._excused_until = min(self._excused_from, since), max(self._excused_until, until)

    def may_repeat(self, identity, exception, handling_s=0):
        """Record a delivery, and return whether its acknowledgement can have been lost since the faults began."""
        is_repeat = identity in self._acknowledged
        is_recent = (
            self._acknowledged.setdefault(identity, self._run.now + handling_s) > self._run.played_at - STORING_S
        )
        if is_repeat and is_recent:
            self._run.excuse(self.name, exception)
        return is_recent

    def subscribe(self, *, is_new_session):
        """Record an MQTT client's SUBSCRIBE. A new session knows nothing of what the former ones have received."""
        self._requests, self._confirmed = self._requests + 1, inf
        if is_new_session:
            self._former = {message for message, _ in self.got}
            self._last_before, self._last = self._last_before | self._last, {}

    def _excuses_late(self, message):
        """Return whether a message may follow the former session's messages, as a retransmission does."""
        if is_excused := self._run.was_interrupted(message):
            self._run.excuse(self.name, "next session")
        return is_excused

    def _excuses_repeat(self, delivery):
        """Return whether a message may come once more, because its other copies were for former subscriptions."""
        if self._requests < 2 or delivery.payload is None:  # a rule's results have no payload here, and never repeat
            return False
        message = self._ledger.messages[number_in(delivery.payload)]
        was_for_former = message in self._former
        self._former.discard(message)
        if self._is_complete and message.sent <= self._confirmed and 0 < self.got[message, 0] < self._requests:
            self._run.excuse(self.name, "past again")
            return True
        return was_for_former and self._excuses_late(message)

    def _check_order(self, message, is_initial, text):
        last = self._last_before.get(message.stream, 0)
        require(is_initial or last <= message.number or self._excuses_late(message), f"order: {text} after #{last}")
        super()._check_order(message, is_initial, text)

    def confirm(self):
        super().confirm()
        self._confirmed = self._run.now
        self._excused_until, self._opened = min(self._excused_until, self._run.now), min(self._opened, self._run.now)

    def missing(self, messages):
        prefix, got = self._prefix, self.got  # this saves the ledger most of its work
        return super().missing(
            [one for one in messages if (one, 0) not in got and one.attributes["topic"].startswith(prefix)]
        )

    def may_get(self, message, part):
        is_excused = self._excused_from <= message.answered and message.sent <= self._excused_until
        if is_excused or not message.topic.startswith(self._prefix):
            return False
        if (message, part) in self.got:
            return True
        if self._login is GUEST and not super().may_get(message, part):
            return False
        if message in self._run.orphans and message.retain and message.sent <= self._opened:
            self._run.excuse(self.name, "opened before")
        elif self._drops and self._was_crowded_out(message):
            self._run.excuse(self.name, "quota")
        else:
            return True
        return False

    def _was_crowded_out(self, message):
        newer = (one for one in self._ledger.messages[message.number + 1 :] if one.topic == message.topic)
        return sum(1 for _ in newer) >= QUEUE_BYTES // BULK_BYTES // 2  # those in flight take the other half

    def receive(self, delivery, once):
        """Check a delivery, and return its message. `once` is the reason why it cannot be a duplicate, or ""."""
        with self._run.blaming(self.name):
            message, _ = self.take(delivery, 0, "" if self._excuses_repeat(delivery) else once)
            require(message.topic.startswith(self._prefix), f"leak: {self.name} gets #{message.number}")
            # The ledger checks no order for a group or for retained messages.
            if self.got[message, 0] == 1 and (line := self._line_of(message, delivery)):
                last, self._last[line] = self._last.get(line, 0), message.number
                require(last <= message.number, f"order: {self.name} gets #{message.number} after #{last}")

    def _line_of(self, message, delivery):
        if delivery.is_initial:
            return message.stream and ("retained", message.stream)
        return self.is_group and delivery.attributes and ("key", delivery.attributes["key"])

    def receive_count(self, result, once, key=None):
        """Check a result of `COUNT`, which names its reading, and says how many readings the rule has processed."""
        message = self._ledger.messages[int(result["number"])]
        if (message, 0) not in self.got:
            seen = self._seen[key] = self._seen.get(key, 0) + 1
            with self._run.blaming(self.name):
                require(result["seen"] == seen, f"rule: {self.name} counts #{message.number} as {result}, not {seen}")
        self.receive(Delivery(message.topic, None, None, message.attributes), once)

    def restart(self):
        """Expect the results of a new rule, because the old one has lost its state with its session."""
        self._excused_from = -inf
        for record in (self._seen, self._last, self.got):
            record.clear()

    def unrest(self):
        owed = self.missing(self._ledger.messages)
        return owed and f"lost: {self.name} never gets {owed}"


COUNT = "then show count() as seen, max(number) as number within 1h"
