"""The invariants of the traffic.

Safety, checked at each delivery:

* No attribute, payload or property contradicts the publisher's role, and nobody receives what its role excludes. While
  a change of the users is pending, either role counts, but a subscriber's old role only briefly.
* A subscription has no hole: with a message, it has every earlier one of that publisher that was acknowledged.
* Each publisher's messages keep their order, and nothing arrives twice unless the protocol allows it.
* An older retained value never follows a newer one, unless it was too late for the search of a repeated SUBSCRIBE.

Liveness, after the faults: every accepted reading reaches each durable subscription that could get it all along.
"""

import json
from collections import Counter
from dataclasses import dataclass
from math import inf

from tests.sim.client import require
from tests.sim.combined.messages import ROOT, number_in

RETAINED_WAIT_S = 0.8
"""A retained message waits for the disk for 1 s, by a clock that may be one tick behind."""
SEARCH_WAIT_S = 2.8
"""A search for retained messages waits for live ones for 3 s, by the same clock."""


@dataclass(frozen=True)
class Delivery:
    """A message as a subscriber received it. Fields that its protocol does not carry are None."""

    topic: str
    payload: bytes | None
    properties: tuple | None
    attributes: dict | None = None
    is_initial: bool = False


class Ledger:
    """Records all messages of a run, and when each was first delivered to anybody (`seen`)."""

    def __init__(self, run):
        self.run, self.messages, self.seen = run, [], {}

    def add(self, make, *arguments):
        self.messages.append(make(self.run.rng, len(self.messages), *arguments))
        return self.messages[-1]

    def versions(self, message):
        """Return each role that the publisher may have had, with the readings under it."""
        return [(one, message.readings_under(one)) for one in self.run.history.rights(message.login, message.sent)]

    def is_allowed(self, message):
        """Return whether the broker has to accept a message."""
        return message.is_honest and all(readings for _, readings in self.versions(message))

    def answered(self, message, outcome):
        self.run.note(f"#{message.number} is {outcome}")
        require(outcome != "refused" or not self.is_allowed(message), f"liveness: {message} is refused")
        message.outcome, message.answered = outcome, self.run.now

    def was_seen_stored(self, message):
        """Return whether a retained message was delivered, and must have been on disk by then."""
        if message not in self.seen:
            return False
        has_waited = self.seen[message] - message.sent >= RETAINED_WAIT_S or any(self.run.network.full.values())
        return not has_waited or "strict-retained" in self.run.features

    def was_late(self, message):
        """Return whether a crash or a stall has delayed a message for longer than a search waits."""
        delay_s = min(message.answered, self.run.now) - message.sent
        return delay_s >= SEARCH_WAIT_S or self.run.faults.has_interrupted(message)

    def successors(self, message):
        """Return the retained messages that replace this one."""
        # The manual lets a device's retransmission replace a newer value, and a new role may have other keys.
        if message.key is None or message.is_resent or not self.run.history.is_constant(message.login):
            return []
        place = message.key, message.topic
        return [one for one in self.messages[message.number + 1 :] if (one.key, one.topic) == place]


class Account:
    """What one subscription has received, as (message, reading), and is owed. A shared group has one account.

    asked, since: when the subscription was requested and confirmed.
    only_part: the filter matches this reading of each split message, and nothing else.
    is_lossless: no connection has ended, which may lose messages with QoS 0.
    has_repeated: the client has repeated its SUBSCRIBE, and so gets retained messages again.
    """

    def __init__(self, ledger, name, login, *, only_part=None, is_group=False, wants_retained=False):
        self._ledger, self._run, self.name, self._login = ledger, ledger.run, name, login
        self.only_part, self.is_group, self.wants_retained = only_part, is_group, wants_retained
        self.is_lossless, self.has_repeated = True, False
        self.reset()

    def reset(self):
        self.asked, self.since, self.got, self.initial, self._last = self._run.now, inf, Counter(), [], {}
        self._live = set()

    def confirm(self):
        self._run.note(f"{self.name} is subscribed")
        self.since = min(self.since, self._run.now)

    def take(self, delivery, connected, once):
        """Check a delivery, and return its message and readings. `once` is the reason why it cannot be a duplicate."""
        run, ledger = self._run, self._ledger
        text = delivery.attributes["id"].encode() if delivery.payload is None else delivery.payload
        message = ledger.messages[number_in(text)]
        text = f"{self.name} gets #{message.number}"
        run.note(f"{text} {once} {delivery}")
        run.deliveries += 1
        ledger.seen.setdefault(message, run.now)
        parts, agrees = (_parts_in(delivery.payload), _split_agrees) if message.readings else ([0], _agrees)
        versions = [one for rights, one in ledger.versions(message) if one and agrees(delivery, message, rights, one)]
        require(bool(versions), f"forgery: {text} as {delivery}, against the publisher's role")
        roles = filter(None, run.history.rights(self._login, max(connected, message.sent), is_prompt=True))
        is_admitted = any(all(one.admits(each[part]) for part in parts) for one in roles for each in versions)
        require(is_admitted, f"leak: {text}, which its role excludes")

        is_new = not any(self.got[message, part] for part in parts)
        self.got.update((message, part) for part in parts)
        is_new_live = self._live.isdisjoint((message, part) for part in parts)
        if delivery.is_initial:
            require(message.retain, f"retained: {text}, which was not retained")
            self.initial.append(message)
        else:
            self._live.update((message, part) for part in parts)
        if message.sent > self.since:  # an earlier one may belong to the subscription before this one
            is_asked_for = self.has_repeated and (delivery.is_initial or is_new_live)
            require(is_new or is_asked_for or not once or message.may_repeat, f"duplicate: {text} twice {once}")
        if is_new and not self.is_group:
            self._check_order(message, delivery.is_initial, text)
        return message, parts

    def _check_order(self, message, is_initial, text):
        ledger = self._ledger
        for newer in ledger.successors(message):
            may_follow = self.has_repeated and not is_initial and ledger.was_late(message)
            require(
                (newer, 0) not in (self._live if may_follow else self.got),
                f"older: {text} after the newer value #{newer.number}",
            )
            if is_initial and newer.outcome != "not retained":
                known = newer.answered if newer.outcome == "accepted" else inf
                known = ledger.seen[newer] if ledger.was_seen_stored(newer) else known
                require(known >= self.asked, f"reverted: {text} as retained, which #{newer.number} had replaced")
        if message.stream is not None and message.sent > self.since and not is_initial:
            last, self._last[message.stream] = self._last.get(message.stream, 0), message.number
            require(last <= message.number, f"order: {text} after #{last}")
            earlier = [one for one in ledger.messages[: message.number] if one.login == message.login and one.stream]
            holes = self.missing(one for one in earlier if one.stream == message.stream or one.answered < message.sent)
            require(not holes, f"hole: {text} without {holes}")

    def may_get(self, message, part):
        """Return whether the subscriber's role has admitted a reading all along."""
        # A token's session that is restored or moved follows a wider role only when its user has logged in again.
        upheavals = [moment - 1 for moment in self._run.upheavals if self._login.token_role]
        roles = self._run.history.rights(self._login, min([message.sent, *upheavals]))
        versions = [readings for _, readings in self._ledger.versions(message) if readings]
        return all(one and one.admits(readings[part]) for one in roles for readings in versions)

    def missing(self, messages):
        """Return the numbers of those messages that the subscription is still owed."""
        return [
            one.number
            for one in messages
            if one.outcome in ("accepted", "not retained") and (one.qos or self.is_lossless)
            if one.sent > self.since
            or (self.wants_retained and one.retain and not one.key and one.answered < self.asked)
            for part in range(len(one.readings) or 1)
            if (one, part) not in self.got and self.only_part in (None, part) and self.may_get(one, part)
            if not any(newer in self.initial for newer in self._ledger.successors(one))
        ]


def _parts_in(payload):
    got = json.loads(payload)
    return [one["part"] for one in (got if type(got) is list else got.get("log", [got]))]


def _split_agrees(delivery, message, _, readings):
    """Return whether a delivery is the original of a split message, or some readings without values of the others."""
    parts, got, topic = _parts_in(delivery.payload), json.loads(delivery.payload), {"topic": delivery.topic}
    if len(parts) == 1:
        return readings[parts[0]] == got | topic == (delivery.attributes or got | topic)
    if delivery.payload.startswith(b'[{"id":"'):  # narrowed during a handshake; devices write a space after the colon
        return [readings[part] for part in parts] == [one | topic for one in got]
    is_original = tuple(got["log"]) == message.readings if type(got) is dict else delivery.payload == message.payload
    return is_original and delivery.attributes is None and readings[0]["topic"] == delivery.topic


def _agrees(delivery, message, rights, readings):
    """Return whether a delivery is consistent with the message, given the publisher's role and the reading under it."""
    required, [attributes] = rights.required(message.login.user), readings
    stated = [*(delivery.properties or ()), *(delivery.attributes or {}).items(), *_members(delivery.payload)]
    if delivery.topic != attributes["topic"] or any(required[name] != one for name, one in stated if name in required):
        return False
    if delivery.attributes is not None and not required.items() <= delivery.attributes.items():
        return False
    if message.payload is None:
        wanted = {name: value for name, value in attributes.items() if name != "\0content"}
        return delivery.attributes is None or delivery.attributes == wanted
    if not rights.sets_owner:
        return delivery.payload == message.payload and delivery.properties in (None, message.properties)
    sent = _object(message.payload)
    if sent is None:
        is_named = delivery.properties is None or ("owner", required["owner"]) in delivery.properties
        return delivery.payload == message.payload and is_named
    owner = {"owner": required["owner"]}
    return _object(delivery.payload) == sent | owner | ({ROOT: sent[ROOT] | owner} if ROOT in sent else {})


def _members(payload):
    """Return the names and values that a lenient parser finds in a payload and in its root, duplicates included."""
    if payload is None or not payload.startswith(b"{"):
        return []
    pairs = json.loads(payload, object_pairs_hook=list)
    return pairs + [pair for name, value in pairs if name == ROOT for pair in value]


def _object(payload):
    return json.loads(payload) if payload.startswith(b"{") and b"NaN" not in payload else None
