"""Compares what MQTT clients sent with what they received. It uses no broker code, clock or socket.

A message is *owed* if both of its hops are safe. The hop to the broker is safe once it is acknowledged, and the hop
from the broker is safe for QoS 1 in a persistent session. A hop without that protection is safe while its connection
lasts, or if a later message has passed over the same connections.

Real payloads have no sequence numbers, so a message is identified by its receiver, topic and payload. The hard case is
equal messages, such as `ON` or `Online`. These are counted, and the owed ones must be a subsequence of the arrivals.

The verdict is stricter than MQTT: it also checks a publisher's order across topics. Its faults are:

* `lost`: an owed message, or the will of a connection that the fleet cut, did not arrive
* `duplicated`: a copy of a QoS 1 message that no retransmission explains
* `duplicated_qos0`: a second copy of a QoS 0 message
* `reordered`: a publisher's order changed, or a will is the last message about a connected QoS 1 device
* `altered`: a payload that nobody sent, on a known topic
* `unexpected`: a message for another receiver, or a will without a disconnection
* `lost_sessions`: a persistent client reconnected, and its session was not present
* `stalled`: a client was offline or awaited a PUBACK when `settle` timed out

These are only counted:

* `redelivered`: a permitted copy: the publisher resent it, or the broker did so with DUP in a resumed session
* `excused`: missing, but not owed
* `queued`: owed to a persistent session that is still offline
* `refused`: a PUBACK with an error code
* `wills`, `unplanned_wills`: all wills; those beyond the connections that the fleet cut
* `reconnects`: logins after a client's first
"""

from bisect import bisect_right
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from bench.fleet.traffic import Message, Profile

FAULTS = ("lost", "duplicated", "duplicated_qos0", "reordered", "altered", "unexpected", "lost_sessions", "stalled")
COUNTS = ("sent", "delivered", "redelivered", "excused", "queued", "refused", "wills", "unplanned_wills", "reconnects")


class MessageKey(NamedTuple):
    receiver: str
    topic: str
    payload: bytes


class Arrival(NamedTuple):
    position: int
    connection: int
    dup: bool


@dataclass(slots=True, eq=False)
class Entry:
    """One publication. Its sender updates `transmissions` and `reply`."""

    message: Message
    sender: Profile
    key: MessageKey
    connections: tuple[int, int | None]
    """The sender's and the receiver's connection at the first transmission; None if the receiver was offline."""
    is_durable: bool
    """Whether it has QoS 1, and the receiver had subscribed in a persistent session."""
    transmissions: int = 1
    reply: Literal["acknowledged", "refused"] | None = None


@dataclass
class Verdict:
    counts: dict[str, int] = field(default_factory=lambda: dict.fromkeys(COUNTS + FAULTS, 0))
    by_kind: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The counts by kind of message, as in `by_kind["lost", "command"]`."""
    examples: list[str] = field(default_factory=list)

    @property
    def faults(self) -> dict[str, int]:
        return {name: self.counts[name] for name in FAULTS if self.counts[name]}

    def add(self, name: str, kind: str, subject: object, count: int = 1) -> None:
        if count > 0:
            if name in FAULTS and self.by_kind[name, kind] < 3:
                self.examples.append(f"{name}: {kind} {subject!s:.200}")
            self.counts[name] += count
            self.by_kind[name, kind] += count

    def __str__(self) -> str:
        lines = []
        for name, total in self.counts.items():
            kinds = ", ".join(f"{kind} {count}" for (one, kind), count in sorted(self.by_kind.items()) if one == name)
            lines.append(f"{name:16}{total:8}  {kinds}".rstrip())
        return "\n".join([*lines, *self.examples, "FAILED" if self.faults else "PASSED"])


@dataclass
class Account:
    """The ledger's record of one client."""

    profile: Profile
    will: MessageKey | None
    connection: int = 0
    """The number of CONNECT packets so far, which identifies the latest connection."""
    is_online: bool = False
    logins: int = 0
    lost_sessions: int = 0
    cuts: list[int] = field(default_factory=list)
    """For each connection that was cut on purpose, the position of the last arrival before the cut."""

    @property
    def current(self) -> int | None:
        return self.connection if self.is_online else None


class FleetLedger:
    def __init__(self) -> None:
        self.entries: list[Entry] = []
        """All publications in the order of sending, each with its ground truth."""
        self.accounts: dict[str, Account] = {}
        self.latencies: dict[str, list[tuple[float, float]]] = {"puback": [], "delivery": []}
        """For readings, the Unix time of each such event and the seconds since the reading was taken."""
        self._equal: dict[MessageKey, list[Entry]] = {}
        self._arrivals: dict[MessageKey, list[Arrival]] = {}
        self._last_sent: dict[tuple[str, str], Entry] = {}
        self._last_received: dict[tuple[str, str], bytes] = {}
        self._position = 0

    def register(self, profile: Profile, will_receiver: str) -> None:
        will = None if profile.will is None else MessageKey(will_receiver, profile.will.topic, profile.will.payload)
        self.accounts[profile.name] = Account(profile, will)

    def connecting(self, client: str) -> None:
        self.accounts[client].connection += 1

    def accepted(self, client: str, session_present: bool) -> None:
        account = self.accounts[client]
        account.lost_sessions += account.profile.persistent and account.logins > 0 and not session_present

    def online(self, client: str) -> None:
        """Record that the client is logged in and subscribed."""
        self.accounts[client].is_online = True
        self.accounts[client].logins += 1

    def offline(self, client: str, *, is_cut: bool = False) -> None:
        """Record the end of a connection. If the client has cut it on purpose, the broker owes its will."""
        account = self.accounts[client]
        if is_cut and account.is_online:
            account.cuts.append(self._position)
        account.is_online = False

    def sent(self, sender: str, receiver: str, message: Message) -> Entry:
        source, target = self.accounts[sender], self.accounts[receiver]
        key = MessageKey(receiver, message.topic, message.payload)
        is_durable = source.profile.qos > 0 and target.profile.persistent and target.logins > 0
        entry = Entry(message, source.profile, key, (source.connection, target.current), is_durable)
        self.entries.append(entry)
        self._equal.setdefault(key, []).append(entry)
        self._last_sent[key[:2]] = entry
        return entry

    def received(self, receiver: str, topic: str, payload: bytes, *, dup: bool = False) -> Entry | None:
        """Record an arrival. Return its entry if this is the first arrival, and no other message is equal."""
        self._position += 1
        key = MessageKey(receiver, topic, payload)
        arrival = Arrival(self._position, self.accounts[receiver].connection, dup)
        self._arrivals.setdefault(key, []).append(arrival)
        self._last_received[receiver, topic] = payload
        return self._equal[key][0] if len(self._equal.get(key, ())) == len(self._arrivals[key]) == 1 else None

    def verdict(self) -> Verdict:
        """Evaluate everything so far, in linear time. An owed message that is still in flight counts as lost."""
        verdict, owed = Verdict(), self._owed()
        queued = self._possibly_queued()
        for key, entries in self._equal.items():
            if not self._count(verdict, key, entries, sum(one in owed for one in entries), entries[-1] in queued):
                owed.difference_update(entries)  # so that a loss is not also reported as a wrong order
        self._check_order(verdict, owed)
        for name, account in self.accounts.items():
            verdict.add("reconnects", "client", name, account.logins - 1)
            verdict.add("lost_sessions", "client", name, account.lost_sessions)
            if account.will is not None:
                self._check_will(verdict, account, account.will)
        for key in sorted(self._arrivals.keys() - self._equal.keys() - {one.will for one in self.accounts.values()}):
            if (known := self._last_sent.get(key[:2])) is not None:
                verdict.add("altered", known.message.kind, key, len(self._arrivals[key]))
            else:
                verdict.add("unexpected", "message", key, len(self._arrivals[key]))
        return verdict

    def _owed(self) -> set[Entry]:
        owed, proven = set(), set()
        for entry in reversed(self.entries):
            source, target = entry.connections
            path = entry.sender.name, entry.key.receiver, source, target
            has_entered = entry.reply == "acknowledged" or (
                entry.sender.qos == 0 and source == self.accounts[entry.sender.name].current
            )
            can_leave = entry.is_durable or (target is not None and target == self.accounts[entry.key.receiver].current)
            if entry.reply != "refused" and ((has_entered and can_leave) or path in proven):
                owed.add(entry)
            if self._is_identified(entry) and self._arrivals[entry.key][0].connection == target:
                proven.add(path)
        return owed

    def _possibly_queued(self) -> set[Entry]:
        """Return the messages for offline persistent sessions that no later message has overtaken."""
        tails: defaultdict[tuple[str, str], list[Entry]] = defaultdict(list)
        for entry in self.entries:
            if entry.is_durable and not self.accounts[entry.key.receiver].is_online:
                tail = tails[entry.sender.name, entry.key.receiver]
                tail.append(entry)
                if self._is_identified(entry):
                    tail.clear()
        return {entry for tail in tails.values() for entry in tail}

    def _is_identified(self, entry: Entry) -> bool:
        """Return whether the message has arrived, and only one transmission can have caused that."""
        return entry.key in self._arrivals and len(self._equal[entry.key]) == entry.transmissions == 1

    def _copies(self, key: MessageKey, qos: int) -> int:
        """Count arrivals without the broker's retransmissions, which need QoS 1, DUP and a resumed session."""
        arrivals = self._arrivals.get(key, [])
        if len(arrivals) < 2 or not (qos and self.accounts[key.receiver].profile.persistent):
            return len(arrivals)
        copies = repeatable = connection = 0
        for arrival in arrivals:
            if arrival.connection != connection:
                connection, repeatable = arrival.connection, copies
            if arrival.dup and repeatable:
                repeatable -= 1
            else:
                copies += 1
        return copies

    def _count(self, verdict: Verdict, key: MessageKey, entries: list[Entry], owed: int, may_wait: bool) -> bool:
        """Account for a group of equal messages, and return whether as many as are owed have arrived."""
        kind, arrived = entries[0].message.kind, len(self._arrivals.get(key, ()))
        refused = sum(one.reply == "refused" for one in entries)
        excess = max(self._copies(key, entries[0].sender.qos) - sum(one.transmissions for one in entries), 0)
        verdict.add("sent", kind, key, len(entries))
        verdict.add("delivered", kind, key, min(arrived, len(entries)))
        verdict.add("refused", kind, key, refused)
        verdict.add("queued" if may_wait else "lost", kind, key, owed - arrived)
        verdict.add("excused", kind, key, len(entries) - refused - max(owed, arrived))
        verdict.add("duplicated" if entries[0].sender.qos else "duplicated_qos0", kind, key, excess)
        verdict.add("redelivered", kind, key, arrived - len(entries) - excess)
        return arrived >= owed

    def _check_order(self, verdict: Verdict, owed: set[Entry]) -> None:
        cursors: defaultdict[object, int] = defaultdict(int)
        for entry in self.entries:
            if entry in owed or self._is_identified(entry):
                # Without an acknowledgement, messages are ordered only within one connection of their sender.
                stream = entry.sender.name, entry.key.receiver, entry.reply or entry.connections[0]
                arrivals = self._arrivals[entry.key]
                end = 1 if len(self._equal[entry.key]) == 1 else len(arrivals)
                at = bisect_right(arrivals, cursors[stream], hi=end, key=lambda one: one.position)
                verdict.add("reordered", entry.message.kind, entry.key, at == end)
                cursors[stream] = arrivals[min(at, end - 1)].position

    def _check_will(self, verdict: Verdict, account: Account, key: MessageKey) -> None:
        copies, ended = self._copies(key, 1), account.connection - account.is_online
        verdict.add("wills", "will", key, copies)
        verdict.add("unplanned_wills", "will", key, copies - len(account.cuts))
        verdict.add("duplicated" if ended else "unexpected", "will", key, copies - ended)
        arrivals = iter(self._arrivals.get(key, ()))
        verdict.add("lost", "will", key, sum(not any(one.position > cut for one in arrivals) for cut in account.cuts))
        # A will that follows the next connection's `Online` leaves a connected device marked as offline.
        # MQTT orders messages only within one QoS, and in Mosquitto an `Online` with QoS 0 can overtake the will.
        last = self._last_sent.get(key[:2])
        if ended and account.profile.qos and last is not None and last.connections[0] == account.current:
            verdict.add("reordered", "will", key, self._last_received.get(key[:2]) == key.payload)
