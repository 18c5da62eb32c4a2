"""Finds the devices whose readings all have one key, and so the connection point that has their rule state.

The result is only a hint for moves (`coordinator/key_affinity.py`). Each measurement of the load takes one more sample
of each undecided device. Consecutive readings would be quicker, but a gateway often sends several for one sensor.

A verdict is final for as long as the session stays here and the divided conditions keep their filters and keys. So a
steady fleet costs nothing, and a vehicle does not follow its grid cell around the cluster.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import msgspec

from cluster.conditions.definition import input_tree
from cluster.connection_point.migration.divisions import Divisions
from cluster.connection_point.routing.forwarder import Forwarder, Taken
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.language.evaluate import evaluate
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.tree import Tree
from cluster.rules.bucket_homes import bucket_homes
from cluster.rules.keys import Per, bucket_bit
from cluster.rules.parser import parse_rule
from cluster.wire.columns import UINT32, cut, unpack

SAMPLES = 3
"""How many samples of a device must agree."""
MISSES_MAX = 20
"""A device is given up after this many sampled messages that no divided condition takes."""
CLEAN_MESSAGES = 100
"""A clean session is sampled only after this many messages, because its next connection undoes the move."""
CONDITIONS_MAX = 16
"""Only this many divided conditions count, oldest first, which limits the cost of a sample."""

_attributes = msgspec.msgpack.Decoder(dict[str, Any]).decode


@dataclass(slots=True)
class _Evidence:
    buckets: int = 0  # one bit for each that was seen
    samples: int = 0
    misses: int = 0


class KeyHints:
    """Samples the readings of the MQTT devices whose sockets can be passed."""

    def __init__(self, membership: Membership, table: ClientTable, forwarder: Forwarder, divisions: Divisions) -> None:
        self._membership = membership
        self.slot = membership.slot
        self._table = table
        self._forwarder = forwarder
        self._divisions = divisions
        self._inputs: list[tuple[Tree, Per]] = []  # the filter and key of each divided condition
        self._homes: list[int | None] = []  # by bucket; None if the home is on another machine
        self._evidence: dict[int, _Evidence] = {}  # by the session's key
        self._awaited: dict[int, _Evidence] = {}  # by `Run.client`

    def begin(self, sessions: Iterable[Session]) -> None:
        """Start a measurement of these sessions, and drop the evidence of all others."""
        divided = [one for one in self._divisions.definitions.values() if one.parts and not one.of]
        divided = sorted(divided, key=lambda one: one.generation)[:CONDITIONS_MAX]
        inputs = [(input_tree(one), per) for one in divided if (per := parse_rule(one.rule, WIDEST_LIMITS).per)]
        former = self._evidence if inputs == self._inputs else {}
        self._evidence = {one.key: former[one.key] for one in sessions if one.key in former} if former else {}
        self._inputs, self._awaited, self._forwarder.sample = inputs, {}, None
        homes = bucket_homes([self.slot, *self._membership.others])
        self._homes = [slot if self._membership.is_beside(slot) else None for slot in homes]

    def home(self, session: Session) -> int | None:
        """Return the slot on this machine that has a device's key, or None. Ask for a sample if it is undecided."""
        if not self._inputs or not self.is_candidate(session):
            return None
        evidence = self._evidence.get(session.key) or self._evidence.setdefault(session.key, _Evidence())
        if evidence.buckets.bit_count() > 1 or evidence.misses >= MISSES_MAX:
            return None
        if evidence.samples >= SAMPLES:
            return self._homes[evidence.buckets.bit_length() - 1]
        self._awaited[session.publications.key], self._forwarder.sample = evidence, self._sample
        return None

    def is_candidate(self, session: Session) -> bool:
        """Return whether a client mainly publishes, and would stay connected in a move within this machine."""
        connection = None if session.connection is None else self._table.connections.get(session.connection)
        if connection is None or not (connection.is_mqtt and connection.is_passable) or session.rule_subscriptions:
            return False
        received = session.traffic.durable_sent + session.outbox.flight.sent
        enough = max(received // 2, CLEAN_MESSAGES if session.durable is None else 1)
        return connection.forwarded_by is None and session.traffic.published >= enough

    def _sample(self, messages: list[Taken]) -> None:
        awaited = self._awaited
        for run, lengths, payload, _ in messages:
            if run.client not in awaited:
                continue
            evidence, readings = awaited[run.client], cut(payload, unpack(UINT32, lengths))
            # The ends of a split message are enough to recognise a gateway.
            buckets = sum({self._bucket(one, run.publisher) for one in {readings[0], readings[-1]}})
            evidence.buckets |= buckets
            evidence.samples += bool(buckets)
            evidence.misses += not buckets
            if buckets or evidence.misses >= MISSES_MAX:
                del awaited[run.client]
        if not awaited:
            self._forwarder.sample = None

    def _bucket(self, reading: bytes, publisher: str) -> int:
        """Return the bit of the bucket in which most conditions, or else the oldest, take a reading; 0 if none does."""
        try:
            attributes = _attributes(reading)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):  # the matcher reports it
            return 0
        keys = Counter(per.key(attributes, publisher) for tree, per in self._inputs if evaluate(tree, attributes))
        return next((bucket_bit(key) for key, _ in keys.most_common() if key is not None), 0)
