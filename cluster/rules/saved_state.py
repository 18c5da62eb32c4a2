"""The stored form of a rule's state, and the replay of the inputs that were logged after it."""

from collections.abc import Mapping
from hashlib import sha256

import msgspec

from cluster.errors import RefusedError
from cluster.rules.clocks import KeyClock
from cluster.rules.forwarded import NO_OUTAGES, Timeline
from cluster.rules.gateways import GatewayProgress
from cluster.rules.keys import Key
from cluster.rules.outages import Outages
from cluster.rules.rows import RuleInput, RuleType, decode_attributes
from cluster.rules.table import AnyRow, RowStep

FORMAT = 7
"""The format of stored rule state. In format 1, all keys of a rule with `at` shared one clock. Format 2 had only the
latest outage, format 3 no timelines, format 4 no gateways, and format 5 no zones and no digest in `query`. Format 6
had only the newest value of a counter.
"""
QUERY_CHARACTERS = 1024


class SavedRuleState(msgspec.Struct, array_like=True):
    """A `RunningRule` as it is stored. Fields are stored by position, so a new one goes last and needs a default."""

    format: int
    query: str  # `query_of` the rule, or its canonical text; only the same rule may load this state
    told: int  # the number of results emitted so far
    clock_us: int  # the rule time (see `running.py`) up to which all timers have fired
    is_full: bool  # whether the rule is refusing new keys, and has reported that
    rows: dict[Key, AnyRow]  # the state of each key
    waiting: list[tuple[int, RuleInput]]  # (timestamp, reading) of the readings in the reorder buffer
    pause: tuple[int, int] = (0, 0)
    """Start and end of the latest outage, during which no reading could reach the rule; see `RunningRule.pause`."""
    parts: int = 0  # the `RuleLimits.parts` under which inputs were logged, and must be replayed
    skew_us: int = 0
    """Wall-clock time minus rule time."""
    clocks: dict[Key, KeyClock] = {}
    """The event time of each key, for a rule with `at`."""
    earlier_pauses: list[tuple[int, int]] = []
    """The earlier outages, oldest first. `outages` combines the two fields."""
    timelines: dict[Key, Timeline] = {}
    """The keys with forwarded readings, for a rule without `at`."""
    gateways: dict[str, GatewayProgress] = {}  # the gateways that a report waits for, by name; see `gateways.py`
    closed_us: int = 0
    """For a report that waits for these gateways: the end of the latest period that was reported."""
    zones: bytes = b""
    """The packed zones of `in_zone`. They travel with the state, which can be older than the definition."""

    @property
    def outages(self) -> Outages:
        return Outages([*self.earlier_pauses, self.pause])


decode_state = msgspec.msgpack.Decoder(SavedRuleState).decode


def query_of(text: str) -> str:
    """Return a rule's text, or its digest if it is long. Every commit writes this, and an area can have 120 kB."""
    return text if len(text) <= QUERY_CHARACTERS else sha256(text.encode(errors="surrogatepass")).hexdigest()


def replay_steps(rule: RuleType, outages: Outages, state: SavedRuleState, steps: Mapping[Key, list[RowStep]]) -> None:
    """Rebuild the keys' state by replaying their logged readings and timers.

    `rule` must have the limits that applied originally. The results were already emitted, and are dropped.
    """
    try:
        for key, key_steps in steps.items():
            row = state.rows[key]
            rule.set_outages(NO_OUTAGES if key in state.timelines else outages)
            for at_us, arrival in key_steps:
                row.time_us = max(row.time_us, at_us)
                if arrival is None:  # a timer
                    rule.fire(row, at_us)
                else:
                    rule.take(row, arrival, decode_attributes(arrival.payload), at_us)
    except RefusedError as error:
        raise ValueError("the steps do not fit their row") from error
