"""Messages with several readings, on topics whose payload rule has `split`, and what each subscriber must get of them.

Safety: an original goes only to an MQTT subscriber that may receive all its readings, and such a subscriber gets no
single readings. A single reading has no values of the others. Nothing arrives twice unless MQTT allows it.

Liveness: every reading of an accepted message reaches each durable subscriber that may receive it and asks for it.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from dataclasses import dataclass, field

from cluster.config.listeners import MqttPayload
from cluster.mqtt import packets
from tests.sim.client import require
from tests.sim.combined.devices import Device, Subscriber
from tests.sim.combined.ledger import Ledger
from tests.sim.combined.messages import OTHER, Message, number_in

RULES = [MqttPayload("dev/+/+/list", split=True), MqttPayload("dev/+/+/log", "log", split=True)]


@dataclass(eq=False)
class SplitMessage(Message):
    """`may_repeat` means that the device has sent it again in a way that the broker cannot recognise."""

    readings: list = field(default_factory=list)
    may_repeat: bool = False


def split_message(rng, number, login, topic):
    owners = rng.choice([[login.user]] * 6 + [[None], [login.user, OTHER]])
    kinds, districts = rng.choice([["air"]] * 5 + [["air", "noise"]]), rng.choice(([3], [5], [3, 5], [3, 5]))
    readings = [
        {"id": f"m{number}m", "part": part, "kind": rng.choice(kinds), "district": rng.choice(districts)}
        | ({"owner": owner} if (owner := rng.choice(owners)) else {})
        for part in range(rng.randint(2, 4))
    ]
    form = rng.choice(("list", "log"))
    payload = json.dumps(readings if form == "list" else {"log": readings}).encode()
    attributes, is_honest = readings[-1] | {"topic": f"{topic}/{form}"}, OTHER not in owners
    return SplitMessage(number, login, attributes, payload, is_honest=is_honest, readings=readings)


class SplitLedger(Ledger):
    """Also records the deliveries of each reading, as (message number, part)."""

    def __init__(self, history, note):
        super().__init__(history, note)
        self.parts = {}

    def _splits(self, message):
        """Return the readings under each role that the publisher may have had, or None where it refuses one."""
        versions = [
            [one and one.applied(message.login.user, part | {"topic": message.topic}) for part in message.readings]
            for one in self.history.rights(message.login, message.sent)
        ]
        return [readings if all(readings) else None for readings in versions]

    def is_allowed(self, message):
        return super().is_allowed(message) and (type(message) is Message or all(self._splits(message)))

    def is_admitted(self, message, part, login, since):
        """Return whether a subscriber has been allowed to get a reading all along."""
        roles = self.history.rights(login, min(since, message.sent))
        return all(one and one.admits(each[part]) for one in roles for each in filter(None, self._splits(message)))

    def delivered(self, name, login, since, delivery):
        message = delivery.payload and self.messages[number_in(delivery.payload)]
        if type(message) is not SplitMessage:
            return super().delivered(name, login, since, delivery)
        self._note(f"{name} gets #{message.number} {delivery}")
        self.got.setdefault(name, Counter())[message.number] += 1
        parts, got = parts_in(delivery.payload), json.loads(delivery.payload)
        self.parts.setdefault(name, Counter()).update((message.number, part) for part in parts)
        versions = [one for one in filter(None, self._splits(message)) if one[0]["topic"] == delivery.topic]
        if len(parts) > 1 and is_narrowed(delivery.payload):
            readings = [one | {"topic": delivery.topic} for one in got]
            versions = [one for one in versions if [one[part] for part in parts] == readings]
        elif len(parts) > 1:
            is_original = got["log"] == message.readings if type(got) is dict else delivery.payload == message.payload
            require(is_original and delivery.attributes is None, f"safety: {name} gets {delivery} of {message}")
        else:
            got["topic"] = delivery.topic
            versions = [one for one in versions if one[parts[0]] == got == (delivery.attributes or got)]
        require(bool(versions), f"safety: {name} gets {delivery}, against the publisher's role, of {message}")
        roles = filter(None, self.history.rights(login, max(since, message.sent)))
        is_admitted = any(all(one.admits(each[part]) for part in parts) for one in roles for each in versions)
        require(is_admitted, f"safety: {name} gets #{message.number} {delivery}, which its role excludes")
        return message

    def missing(self, name, login, since):
        whole = [one for one in super().missing(name, login, since) if type(self.messages[one]) is Message]
        return whole + self.missing_parts(name, login, since, range(4))

    def missing_parts(self, name, login, since, wanted):
        return [
            message.number
            for message in self.messages
            if type(message) is SplitMessage and message.outcome in ("accepted", "not retained")
            for part in range(len(message.readings))
            if part in wanted
            and (message.number, part) not in self.parts.get(name, ())
            and self.is_admitted(message, part, login, since)
        ]


def is_narrowed(payload):
    """Return whether a payload is the list of readings that replaces an original during a handshake."""
    return payload.startswith(b'[{"id":"')  # the devices write a space after the colon


def parts_in(payload):
    got = json.loads(payload)
    return [one["part"] for one in (got if type(got) is list else got.get("log", [got]))]


class SplitDevice(Device):
    """Most of its messages and wills have several readings."""

    def _new_message(self, number, topic):
        if self.run.rng.random() < 0.3:
            return super()._new_message(number, topic)
        return split_message(self.run.rng, number, self.login, topic)

    def _send_again(self, connection, waiting):
        for message in self._in_flight.values():
            if type(message) is SplitMessage and not (connection.is_resumed and message.qos == 2):
                message.may_repeat = True
        super()._send_again(connection, waiting)


class SplitSubscriber(Subscriber):
    """Subscribes with QoS 2. With `only_part`, its filter matches that reading of each split message, and no more."""

    def __init__(self, run, name, login, *, is_persistent, only_part=None):
        super().__init__(run, name, login, is_persistent=is_persistent)
        self.request = packets.TopicRequest("#" if only_part is None else f"#?part == {only_part}", 2)
        self._only_part, self._unreleased = only_part, set()

    def receive(self, connection, packet):
        if isinstance(packet, packets.SubackPacket):
            self._unreleased.clear()
            super().receive(connection, packet)
        elif isinstance(packet, packets.PubrelPacket):
            self._unreleased.discard(packet.packet_id)
            connection.send(packets.PubcompPacket(packet.packet_id))
        elif packet.qos < 2:
            super().receive(connection, packet)
        else:
            if packet.packet_id not in self._unreleased:
                self._unreleased.add(packet.packet_id)
                self._take(connection, packet)
            if self.run.has_faults and self.run.rng.random() < 0.3:
                # The handshake stays open while other faults occur, and resumes on the next connection.
                asyncio.get_running_loop().call_later(self.run.rng.random(), connection.socket.cut)
            else:
                connection.send(packets.PubrecPacket(packet.packet_id))

    def _take(self, connection, packet):
        message = super()._take(connection, packet)
        if type(message) is not SplitMessage:
            return message
        ledger, parts, text = self.run.ledger, parts_in(packet.payload), f"safety: {self.name} gets {packet}"
        since = self.run.owed_since(self.login)
        if len(parts) == 1:
            is_due = all(ledger.is_admitted(message, one, self.login, since) for one in range(len(message.readings)))
            require(not is_due, f"{text} in place of the original")
            require(self._only_part in (None, parts[0]), f"{text}, which it has not asked for")
        is_exact = len(self.connections) == 1 or (self.is_persistent and packet.qos == 2)
        if is_exact and not message.may_repeat:
            require(all(ledger.parts[self.name][message.number, part] == 1 for part in parts), f"{text} twice")
        return message

    def missing(self):
        if self._only_part is None:
            return super().missing()
        ledger = self.run.ledger
        numbers = ledger.missing_parts(self.name, self.login, self.run.owed_since(self.login), [self._only_part])
        return [number for number in numbers if ledger.messages[number].qos or len(self.connections) == 1]
