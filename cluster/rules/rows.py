"""The types that all rules share: readings, results, per-key state (*rows*), limits, and the `RuleType` interface.

A *rule* is a subscription with state, such as an alarm. With `per station`, each station is a *key* and has one row.

Rows are serialised directly as msgpack arrays. The tag in the first element identifies the rule and the format, so a
change to a row's fields needs a new tag, unless it appends one with a default. Timers are plain fields.
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from cluster.errors import RefusedError
from cluster.language.tree import Scalar
from cluster.language.zones import Zones
from cluster.quota import share_fill, with_reserve
from cluster.rules.compiled import RowMemory
from cluster.rules.keys import Key
from cluster.rules.outages import Outages
from cluster.rules.windows import NEVER

decode_attributes = msgspec.msgpack.Decoder(dict[str, Any]).decode


class RuleInput(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A publication as input to a rule, identified by (publisher, instance, sequence)."""

    publisher: str
    instance: int
    sequence: int
    time_us: int
    """The time at which the cluster accepted the publication, since the Unix epoch."""
    payload: bytes


class RuleResult(msgspec.Struct, gc=False):
    what: str
    """The result type: entered or left (an alarm), silent or back (a key), reading, urgent or report.

    The notices full, forgotten and retired report that the rule has lost or discarded state.
    """
    at_us: int
    """The time of the event that the result reports, such as an alarm's start, in microseconds."""
    arrival: RuleInput | None = None
    """The reading that the result refers to; None for a report, and for a key that never sent a reading."""
    key: Key | None = None
    """The key that the result refers to; None if the rule does not group by key."""
    number: int = 0
    """The result's sequence number within the rule, from 1."""
    since_us: int = 0
    """When the reported change began, such as the condition's start or the last reading before silence; else 0."""
    rank: int = 0
    """The reading's rank in a `top` rule, from 1; else 0."""
    values: dict[str, Any] | None = None
    """The aggregates of a report."""
    late: bool = False
    """Whether the reading arrived after the rule's clock had passed its timestamp."""
    zone: str | None = None
    """For a rule with `in_zone`, the name of the zone. It is the last part of `key`."""


class SavedRow(msgspec.Struct, array_like=True):
    time_us: int = 0
    """The time of the key's latest reading or timer. It never decreases."""
    due_us: int = NEVER
    """The time of the key's next timer."""
    size: int = 0  # the bytes that are charged to the budget for this row


ROW_SIZE = 380  # the estimated memory overhead of a row, in bytes
ARRIVAL_SIZE = 200  # the same for an *arrival* (a RuleInput) that a row stores, without its payload
LARGE_DIVISOR = 128  # a client is *large* if it holds more than 1/128 of the parent budget
BYTES_SETTING = "folding.client_bytes or folding.bytes"


def size_of(arrival: RuleInput | None) -> int:
    return 0 if arrival is None else ARRIVAL_SIZE + len(arrival.payload)


class RuleLimits(msgspec.Struct, frozen=True):
    keys: int = 10_000  # the maximum number of keys in one rule
    parts: int = 10_000
    """Maximum number of items in a rule's ranking (`top`), exact window or buffer of readings."""
    forget_us: int = 7 * 86_400 * 1_000_000
    """A key's state is evicted after this idle time, unless the state can still affect results."""


class RuleBudget:
    """A budget of keys and estimated bytes that the rules of one client or one connection point share.

    A client's usage is also charged to its `parent`, the connection point's budget. If others have taken the
    parent's bytes, a client may go on up to its own share of the parent, or up to its `user`'s (`cluster/quota.py`).
    """

    def __init__(self, max_keys: int, max_size: int, parent: RuleBudget | None = None, user: str = "") -> None:
        self.keys = self.size = 0
        self.has_refused = False
        """In a parent: whether a rule, key or state was refused or discarded since the flag was last reset."""
        self._max_keys, self._max_size, self._parent, self._user = max_keys, max_size, parent, user
        self._by_user: dict[str, int] = {}  # in a parent: the bytes that each user holds
        self._large_bytes = 0  # the bytes of large clients: this budget's own, or in a parent the sum of its children's

    def resize(self, max_keys: int, max_size: int) -> None:
        self._max_keys, self._max_size = max_keys, max_size

    def add(self, keys: int, size: int) -> None:
        """Charge keys and bytes to this budget and its parent. Negative amounts release them."""
        self.keys += keys
        self.size += size
        if (parent := self._parent) is not None:
            parent.add(keys, size)
            large_bytes = self.size if self.size > parent._max_size // LARGE_DIVISOR else 0
            parent._large_bytes += large_bytes - self._large_bytes
            self._large_bytes = large_bytes
            if self._user and (user_bytes := parent._by_user.pop(self._user, 0) + size):  # a user with 0 stays removed
                parent._by_user[self._user] = user_bytes

    def record_refusal(self) -> None:
        if self._parent is not None:
            self._parent.has_refused = True

    @property
    def has_capacity(self) -> bool:
        """Whether this budget and its parent allow another key. A parent's bytes can be overdrawn, not its keys."""
        if self.keys >= self._max_keys or self.size >= self._max_size:
            return False
        parent = self._parent
        return parent is None or parent.has_capacity or (parent.key_fill < 1 and self.fill < 1)

    @property
    def key_fill(self) -> float:
        """The fraction of the allowed keys that is in use."""
        return self.keys / self._max_keys

    @property
    def own_fill(self) -> float:
        """The fraction of the allowed bytes that is in use, regardless of the parent."""
        return self.size / self._max_size

    @property
    def fill(self) -> float:
        """The fraction of the allowed bytes that is in use; see `fill_with`."""
        return self.fill_with(0)

    def fill_with(self, extra: int) -> float:
        """Return how full the budget would be with `extra` more bytes, as a fraction.

        It is the higher of this budget's fraction and its parent's, whose last eighth is reserved for small clients.
        For example, if small clients use 750 of the parent's 800 MB:

        * a large client measures against the first seven eighths: 750 / 700 = 1.07, which is full;
        * a small client measures only the last eighth, which large clients cannot take: 50 / 100 = 0.5.
        """
        size, parent = self.size + extra, self._parent
        if parent is None:
            return size / self._max_size
        used_eighths = 8 * (parent.size + extra) / parent._max_size
        if size > parent._max_size // LARGE_DIVISOR:
            parent_fill = used_eighths / 7
        else:
            # What large clients have beyond seven eighths is within their or their users' shares, and does not count.
            parent_fill = used_eighths - max(8 * parent._large_bytes / parent._max_size, 7)
        own_fill = size / self._max_size
        if own_fill >= parent_fill:
            return own_fill
        # A full parent stops only those that hold more than their share.
        used = parent.size + extra
        parent_fill = min(parent_fill, share_fill(size, most=parent._max_size, used=used))
        if self._user:
            user_bytes = parent._by_user.get(self._user, 0) + extra
            parent_fill = min(parent_fill, share_fill(user_bytes, most=with_reserve(parent._max_size), used=used))
        return max(own_fill, parent_fill)


def seconds_text(microseconds: int) -> str:
    return f"{max(microseconds, 0) / 1_000_000:,.1f} s"


def overflow(what: str, limit: int) -> RefusedError:
    """Return the error that ends a rule whose state exceeds a limit, because its later results would be wrong."""
    return RefusedError(
        f"more than {limit} {what}: make the time shorter, or the filter narrower", code="fold", limit=limit
    )


def full(at_us: int, loss: str, setting: str, **more: Scalar) -> RuleResult:
    """Build a "full" result, which notifies the subscriber that the rule lost data because it reached a limit.

    `setting` names the limit. `more` adds attributes, such as the `count` of losses that the result stands for.
    """
    return RuleResult("full", at_us, values={"reason": f"{loss}, because {setting} is reached", "count": 1, **more})


class RuleType:
    """The interface of a rule type: how a key's state (`row`) reacts to readings and timers.

    `new` creates a row, `take` gives it each reading, and `fire` runs at `row.due_us`. For example, `take` may set a
    *silence* timer, and `fire` then reports that the key has stopped sending. Most other methods are optional.
    """

    by_clock = False
    """If set, only the rule's clock fires timers, never a reading's timestamp, and late readings keep their time."""
    zones: Zones | None = None  # what `in_zone` refers to
    has_quiet_readings = False  # whether `take_quiet` can succeed
    outages = Outages()  # the periods in which readings could not arrive, which silence and alarm timers do not count
    is_sign_of_life: Callable[[Mapping[str, Any]], bool] = staticmethod(lambda _: True)
    """Returns whether a message ends silence; see `side_messages.py`."""

    def set_outages(self, outages: Outages) -> None:
        self.outages = outages

    def deadline(self, at_us: int, length_us: int) -> int:
        """Return the expiry time of a timer that starts at `at_us`, not counting outages."""
        if at_us >= self.outages.end_us or not length_us:
            return at_us + length_us
        return at_us + length_us + self.outages.since(at_us)

    def postpone(self, row: Any, by_us: int) -> bool:
        """Postpone the key's silence and alarm deadlines after an outage, and return whether it had any."""
        return False

    def postpone_silence(self, row: Any, by_us: int) -> bool:
        """Postpone the key's silence deadline until its next reading, and return whether it had one."""
        return False

    def silence_due_us(self, row: Any) -> int:
        """Return when the key's silence timer is due, or NEVER."""
        return NEVER

    def fire_silence(self, row: Any) -> list[RuleResult]:
        """Fire the key's silence timer alone, even if another timer is due before it."""
        raise NotImplementedError

    def restart_silence(self, row: Any, at_us: int) -> bool:
        """Restart the key's silence timer for a reading that the rule cannot use. Return whether the row changed."""
        return False

    def evidence_us(self, row: Any, time_of: Callable[[RuleInput], int]) -> int:
        """Return the time of the newest reading of a key whose alarm is active or pending; else -NEVER (earliest)."""
        return -NEVER

    def add_to_windows(self, row: Any, attributes: dict[str, Any], at_us: int) -> None:
        """Add a reading to an alarm's windows without evaluating the alarm."""
        raise NotImplementedError

    def is_urgent(self, row: Any, attributes: dict[str, Any]) -> bool:
        """Return whether a reading causes a result by itself, and so should not wait for late readings.

        `row` is None if the key has no state.
        """
        return False

    def period_end(self, at_us: int) -> int:
        """For a rule that reports periods of time, return the end of the period that contains `at_us`; else NEVER."""
        return NEVER

    def new(self, at_us: int) -> Any:
        raise NotImplementedError

    def expect(self, row: Any) -> None:
        """Mark the key as listed in the rule's `expect` option, so it is watched before its first reading."""
        raise NotImplementedError

    def take(self, row: Any, arrival: RuleInput, attributes: dict[str, Any], at_us: int) -> list[RuleResult]:
        """Update the key's state with a reading, and return the results. Earlier timers have already fired."""
        raise NotImplementedError

    def take_quiet(self, row: Any, arrival: RuleInput, attributes: dict[str, Any], at_us: int) -> int | None:
        """Like `take`, if the reading causes no result and makes no timer due sooner. Return the row's growth in bytes.

        Returns None, having changed nothing, for any other reading. `row` is None if the key has no state. The reading
        is a sign of life, and is later than the last outage.
        """
        return None

    def fire(self, row: Any, at_us: int) -> list[RuleResult]:
        """Handle the key's timer, which is due at `at_us`. Set the next `row.due_us`, and return the results."""
        raise NotImplementedError

    def is_empty(self, row: Any) -> bool:
        """Return whether the key's state equals the initial state, so that it need not be stored."""
        return False

    def is_evictable(self, row: Any) -> bool:
        """Return whether the key may be evicted after a long idle time."""
        return True

    def retention_us(self, row: Any) -> int:
        """Return how long after a key's last reading its state can still affect results; NEVER for no limit."""
        return 0

    def summarise(self, row: Any) -> bool:
        """Summarise the key's long windows to save memory, and return whether its state changed."""
        return False

    def shed(self, row: Any, at_us: int) -> list[RuleResult]:
        """Free some of a key's memory when the client reaches its memory limit, and return any results.

        A rule that could not continue afterwards frees nothing.
        """
        return []

    def retire(self, row: Any, device: Mapping[str, Scalar], at_us: int) -> list[RuleResult] | None:
        """Remove one device from a key that covers several. Return the results, or None if the key lacks the device."""
        return None

    def size(self, row: Any) -> int:
        """Estimate the memory used by the key's state, in bytes."""
        raise NotImplementedError

    def describe(self, row: Any, now_us: int) -> str:
        """Describe the key's state for a user who asks why a reading produced no result."""
        raise NotImplementedError

    def current(self, row: Any) -> list[RuleResult]:
        """Return results that restate the key's current state, such as an active alarm."""
        return []


class ExpressionRule(RuleType):
    """A rule whose rows have the field `memory`, with the state of functions such as `last` and `mean`."""

    _memory: RowMemory

    def retention_us(self, row: Any) -> int:
        return NEVER if self._memory.is_unbounded else self._memory.longest_us

    def summarise(self, row: Any) -> bool:
        return self._memory.summarise(row.memory)

    def retire(self, row: Any, device: Mapping[str, Scalar], at_us: int) -> list[RuleResult] | None:
        """Stop counting a device in `how_many`."""
        if len(device) == 1 and self._memory.retire(row.memory, *next(iter(device.items()))):
            return [RuleResult("retired", at_us, values=dict(device))]
        return None
