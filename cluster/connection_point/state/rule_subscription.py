"""The state of one subscription with a rule: the running rule, and a backlog of readings that it cannot process yet."""

from collections import deque
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import msgspec

from cluster.connection_point.retained.initial import Initial
from cluster.rules.keys import Key
from cluster.rules.parsed import ParsedRule
from cluster.rules.records import RuleRecorder
from cluster.rules.rows import RuleBudget, RuleInput, size_of
from cluster.rules.running import RunningRule
from cluster.rules.skips import Skip

Sequences = dict[tuple[str, int], int]
"""Maps (publisher, instance) to a sequence number."""

Taken = deque[tuple[int, int, str, int, int, Key | Skip | None]]
"""A log of the readings that rules recently processed or skipped.

Each entry is (client, subscription, publisher, sequence, acceptance time, outcome). The outcome is the reading's
grouping key, or the reason why it was skipped.
"""


class Backlog:
    """A FIFO buffer of the readings that a rule cannot process yet."""

    __slots__ = ("_budget", "dropped", "first", "readings", "saved")

    def __init__(self, budget: RuleBudget) -> None:
        self._budget = budget
        self.readings: deque[RuleInput] = deque()
        self.first = 0
        """The index of the oldest buffered reading, counting all readings ever added."""
        self.saved = range(0)
        """The indexes of the buffered readings that are on disk."""
        self.dropped: Sequences = {}
        """For each publisher, the sequence number of the last reading evicted because the buffer was full."""

    @property
    def has_capacity(self) -> bool:
        """Whether the buffered readings are within the memory limits of both the client and the connection point."""
        return self._budget.has_capacity

    def add(self, arrival: RuleInput) -> None:
        self.readings.append(arrival)
        self._budget.add(0, size_of(arrival))

    def trim(self) -> None:
        while self.readings and not self.has_capacity:
            oldest = self._pop()
            self.dropped[oldest.publisher, oldest.instance] = oldest.sequence

    def take(self) -> list[RuleInput]:
        return [self._pop() for _ in range(len(self.readings))]

    def _pop(self) -> RuleInput:
        arrival = self.readings.popleft()
        self.first += 1
        self._budget.add(0, -size_of(arrival))
        return arrival


@dataclass(slots=True)
class SkipNotice:
    """The next notice about the readings that one rule has skipped for one reason."""

    count: int = 0  # the readings skipped since the last notice
    detail: str = ""
    due_ms: int = 0
    """The earliest time at which the notice may be sent, on the monotonic clock."""
    interval_ms: int = 0  # the latest wait between notices, which doubles each time
    total: int = 0
    """The count including the notices that were already sent."""


class LastEdits(NamedTuple):
    """What a condition must remember of its edits (`conditions/edits.py`)."""

    recheck_until_us: int = 0
    """A reading that was accepted before this time may have been matched by an earlier filter."""
    permissions: tuple[tuple[int, str], ...] = ()
    """The latest receive permissions, each with the number of its first result. Empty if there was only one."""


class RuleStatus(msgspec.Struct, array_like=True):
    """The persisted status of a subscription with a rule, apart from the rule state and the backlog.

    The fields are copied from RuleSubscription, Backlog (`dropped`) and Initial (`live_from`).
    """

    failure: dict[str, Any] | None = None
    awaits_retained: bool = False
    dropped: Sequences = {}
    live_from: Sequences = {}
    edits: LastEdits = LastEdits()


class MovedRule(msgspec.Struct, array_like=True):
    """A subscription's rule state, as sent to another connection point when its client migrates.

    `rule_state` is the output of `RunningRule.encoded`, or empty if the rule has ended.
    """

    status: RuleStatus
    rule_state: bytes
    backlog: list[RuleInput]
    retained: list[RuleInput] = []


class _Subscriptions(Protocol):
    serving: dict[int, Initial]


class _Session(Protocol):
    """The part of `records.Session` that this module uses. Importing that class would create an import cycle."""

    @property
    def key(self) -> int: ...

    @property
    def subscriptions(self) -> _Subscriptions: ...


@dataclass(slots=True, eq=False)
class RuleSubscription[SessionT: _Session]:
    session: SessionT
    number: int
    filter: str
    """The part of the subscription's text before `then`."""
    parsed: ParsedRule | None
    """The parsed rule; None if it was recovered from disk and this release cannot parse it."""
    running_rule: RunningRule | None
    """The running rule; None once the subscription is closed or the rule has failed."""
    backlog: Backlog
    retained: Backlog
    """The retained messages found so far. The rule processes them when all have been found."""
    taken: Taken  # shared by all rules of the connection point
    failure: dict[str, Any] | None = None
    """The payload of the `ended` result, if the rule has failed."""
    awaits_retained: bool = False
    """Whether retained messages are still being replayed. Live readings wait in the backlog meanwhile."""
    awaits_state: bool = False
    """Whether the rule state has yet to arrive from a migration's source. Readings wait in the backlog meanwhile."""
    due_us: int | None = None
    """When this rule's next timer is due, in microseconds. Timer heap entries with another time are stale."""
    recorder: RuleRecorder | None = None  # turns a durable rule's changes into records on disk
    saved_status: bytes = b""  # the encoded `RuleStatus` that was last written
    notices: dict[str, SkipNotice] = field(default_factory=dict)
    """The next notice for each reason to skip readings."""
    has_used: bool = False
    """Whether the rule has used any reading in this process."""
    is_part: bool = False
    """Whether the rule is a part of a divided condition."""
    is_dividing: bool = False
    """Whether some of a condition's keys are on their way to a new part."""
    seen: set[Key] | None = None
    """The keys of a condition's readings, while they are counted to decide on a division."""
    edits: LastEdits = field(default_factory=LastEdits)

    def status(self) -> RuleStatus:
        initial = self.session.subscriptions.serving.get(self.number)
        live_from = {} if initial is None else initial.live_from
        return RuleStatus(self.failure, self.awaits_retained, self.backlog.dropped, live_from, self.edits)

    def resume(self, status: RuleStatus) -> None:
        """Apply a status that was loaded from disk or received in a migration."""
        self.awaits_retained, self.backlog.dropped, self.edits = status.awaits_retained, status.dropped, status.edits
        initial = self.session.subscriptions.serving.get(self.number)
        if initial is not None:
            for origin, sequence in status.live_from.items():
                initial.came_live(origin, sequence)
        if status.failure is not None:
            self.end(status.failure)

    def moved(self) -> MovedRule:
        """Return the status, rule state and backlog, for migration to another connection point."""
        state = b"" if self.running_rule is None else self.running_rule.encoded()
        return MovedRule(self.status(), state, list(self.backlog.readings), list(self.retained.readings))

    def end(self, failure: dict[str, Any] | None = None) -> None:
        if self.running_rule is not None:
            self.running_rule.close()
        self.backlog.take()
        self.retained.take()
        self.running_rule = self.recorder = None
        self.failure = failure

    def note(self, arrival: RuleInput, outcome: Key | Skip | None) -> None:
        """Log the key under which the rule has processed a reading, or why it skipped the reading, for `explain`."""
        place = self.session.key, self.number, arrival.publisher, arrival.sequence, arrival.time_us, outcome
        self.taken.append(place)
        if self.seen is not None and type(outcome) is bytes:
            self.seen.add(outcome)
        self.has_used = self.has_used or type(outcome) is not Skip

    def note_all(self, arrivals: list[RuleInput], keys: list[Key]) -> None:
        """Like `note`, for readings that the rule has used."""
        client, number = self.session.key, self.number
        pairs = zip(arrivals, keys, strict=True)
        self.taken.extend([(client, number, one.publisher, one.sequence, one.time_us, key) for one, key in pairs])
        if self.seen is not None:
            self.seen.update(keys)
        self.has_used = True

    def explain(self, publisher: str, sequence: int, now_us: int) -> tuple[int, Skip | str] | None:
        """Explain what the rule did with a recent reading, for the `kittiwake why` command.

        Return the reading's acceptance time, with either the reason why it was skipped or a description of its key's
        state. Return None if the rule has not received the reading recently.
        """
        for client, number, name, its_sequence, time_us, outcome in reversed(self.taken):
            if (client, number, name, its_sequence) == (self.session.key, self.number, publisher, sequence):
                if isinstance(outcome, Skip):
                    return time_us, outcome
                rule = self.running_rule
                return time_us, (rule.describe(outcome, now_us) if rule and outcome else "it has ended")
        return None
