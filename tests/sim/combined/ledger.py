"""The invariants of each run.

Safety, checked at each delivery: no attribute, payload or property contradicts the publisher's role, and nobody
receives what its role excludes. While a change of the users is pending, either role counts.

Liveness, checked after the faults have ended: everything accepted is delivered to each durable subscriber that was
allowed to get it all along, and a dead letter is something that the program saw `max_deliver` times.
"""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import dataclass

from tests.sim.client import require
from tests.sim.combined.messages import ROOT, number_in


@dataclass(frozen=True)
class Delivery:
    """A message as a subscriber received it. Fields that its protocol does not carry are None."""

    topic: str
    payload: bytes | None
    properties: tuple | None
    attributes: dict | None = None


class Ledger:
    """Records all messages of a run and their deliveries to each subscriber."""

    def __init__(self, history, note):
        self.history, self._note = history, note
        self.messages = []
        self.got = {}

    def add(self, make):
        """Return the message that `make` builds from the next number."""
        self.messages.append(make(len(self.messages)))
        return self.messages[-1]

    def _versions(self, message):
        """Return each role that the publisher may have had, with the attributes under it, or None if it refuses."""
        roles = self.history.rights(message.login, message.sent)
        return [(one, one and one.applied(message.login.user, message.attributes_under(one))) for one in roles]

    def is_allowed(self, message):
        """Return whether the broker has to accept a message."""
        return message.is_honest and all(attributes for _, attributes in self._versions(message))

    def answered(self, message, outcome):
        self._note(f"#{message.number} is {outcome}")
        require(outcome != "refused" or not self.is_allowed(message), f"liveness: {message} is refused")
        message.outcome = outcome

    def delivered(self, name, login, since, delivery):
        """Check a delivery to a subscriber that has connected at `since`; return the message."""
        text = delivery.attributes["id"].encode() if delivery.payload is None else delivery.payload
        message = self.messages[number_in(text)]
        self._note(f"{name} gets #{message.number} {delivery}")
        self.got.setdefault(name, Counter())[message.number] += 1
        versions = [
            attributes
            for rights, attributes in self._versions(message)
            if attributes and _agrees(delivery, message, rights, attributes)
        ]
        require(bool(versions), f"safety: {name} gets {delivery}, against the publisher's role, of {message}")
        roles = filter(None, self.history.rights(login, max(since, message.sent)))
        is_admitted = any(one.admits(attributes) for one in roles for attributes in versions)
        require(is_admitted, f"safety: {name} gets #{message.number} {delivery}, which its role excludes")
        return message

    def missing(self, name, login, since):
        """Return the numbers of the accepted messages that a durable subscriber is still owed.

        since: its role must have admitted them from then on, or from when they were sent if that is earlier.
        """
        got = self.got.get(name, ())
        return [
            message.number
            for message in self.messages
            if message.outcome in ("accepted", "not retained")
            and message.number not in got
            and all(
                rights and rights.admits(attributes)
                for rights in self.history.rights(login, min(since, message.sent))
                for _, attributes in self._versions(message)
                if attributes
            )
        ]

    def check_unwanted(self):
        for name, got in self.got.items():
            unwanted = [number for number in got if self.messages[number].must_not_come]
            require(not unwanted, f"safety: {name} got the wills {unwanted} of clients that disconnected properly")


def _agrees(delivery, message, rights, attributes):
    """Return whether a delivery is consistent with the message, given the publisher's role and its `attributes`."""
    required = rights.required(message.login.user)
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
