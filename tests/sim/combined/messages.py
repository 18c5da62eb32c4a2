"""Generates the publishers' messages. Each embeds its number in the payload, such as `m17m` for 17."""

import json
import re
from dataclasses import dataclass
from math import inf

from cluster.config.listeners import MqttPayload
from tests.sim.combined.roles import Login

ROOT = "up"
"""Payloads of topics that end with this level have their readings in an object of this name."""
OTHER = "mallory"
PAYLOAD_RULES = [MqttPayload(f"dev/+/+/{ROOT}", ROOT)]
PAYLOAD_RULES += [MqttPayload("dev/+/+/list", split=True), MqttPayload("dev/+/+/log", "log", split=True)]


@dataclass(eq=False)
class Message:
    """A published message and its outcome: `accepted`, `refused`, `not retained`, or None while unknown.

    `attributes` are those before the role's `set`, and `payload` is None for an SDK publication. `is_honest` means that
    no attribute has conflicting values, so a role that allows the attributes must accept the message.

    readings: those of a message that a payload rule splits.
    key: a retained message replaces the earlier ones of its publisher with this key and topic.
    stream: the messages of one stream keep their order.
    may_repeat: the device has sent it again in a way that the broker cannot recognise.
    """

    number: int
    login: Login
    attributes: dict
    payload: bytes | None = None
    properties: tuple = ()
    is_honest: bool = True
    readings: tuple = ()
    retain: bool = False
    key: str | None = None
    qos: int = 1
    stream: tuple | None = None
    is_resent: bool = False
    may_repeat: bool = False
    sent: float = inf
    answered: float = inf
    outcome: str | None = None

    @property
    def topic(self):
        return self.attributes["topic"]

    def readings_under(self, rights):
        """Return the attributes of each reading after the role's `set`, or None if the role refuses any."""
        readings = self.readings or [self.attributes]
        if rights and rights.is_restricted and "\0content" in self.attributes:  # it is read like an MQTT message
            readings = [json.loads(self.attributes["\0content"].removeprefix("1@"))]
        readings = [rights and rights.applied(self.login.user, one | {"topic": self.topic}) for one in readings]
        return readings if all(readings) else None


def number_in(text: bytes) -> int:
    return int(re.search(rb"m(\d+)m", text)[1])


def reading(rng, number, user):
    """Return the attributes of a random reading, which sometimes violate the user's role."""
    values = {"id": f"m{number}m", "kind": rng.choice(["air"] * 9 + ["noise"]), "district": rng.choice((3, 5))}
    return values | rng.choice([{"owner": user}] * 4 + [{}, {"owner": OTHER}])


def sdk_message(rng, number, login, topic):
    values = reading(rng, number, login.user)
    attributes = values | {"topic": topic}
    if rng.random() >= 0.15:
        return Message(number, login, attributes)
    # The HTTP API sends a raw payload in this way. Every second one contradicts the attributes beside it.
    is_honest = number % 2 == 1
    stated = values if is_honest else {"id": values["id"], "owner": OTHER, "kind": "noise"}
    return Message(number, login, attributes | {"\0content": "1@" + json.dumps(stated)}, is_honest=is_honest)


def mqtt_message(rng, number, login, topic, version):
    values = reading(rng, number, login.user)
    members = json.dumps(values | {"wind": {"speed": 3.5}, "tags": ["a", 1]})[1:-1]
    name = rng.choice(("owner", "owner", "kind"))
    false = f'"{name}": "{OTHER}"'
    forms = {
        "object": f"{{{members}}}",
        "text": f"reading m{number}m",
        "bytes": f"\xff\x00m{number}m",
        "rooted": f'{{"{ROOT}": {{{members}}}}}',
        "twice": f"{{{false}, {members}}}",
        "list": f'{{{members}, "{name}": ["{OTHER}"]}}',
        "outside": f'{{{false}, "{ROOT}": {{{members}}}}}',
        "lenient": f'{{{members}, "t": NaN, {false}}}',
    }
    form = rng.choice([*forms, *["object"] * 6])
    if form in ("text", "bytes"):
        values = {}
    elif form == "lenient":
        values |= {name: OTHER}  # only the NaN is skipped, and the last duplicate wins
    elif form == "list":
        values.pop(name, None)
    elif form == "twice":
        values = {name: OTHER} | values
    properties = ((name, OTHER), ("unit", "ppm")) if version == 5 and rng.random() < 0.15 else ()
    is_honest = form in ("object", "text", "bytes", "rooted") and not properties
    topic += f"/{ROOT}" * (form in ("rooted", "outside"))
    return Message(number, login, values | {"topic": topic}, forms[form].encode("latin-1"), properties, is_honest)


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
    return Message(number, login, attributes, payload, is_honest=is_honest, readings=tuple(readings))
