"""Generates the publishers' messages. Each embeds its number in the payload, such as `m17m` for 17."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field

from tests.sim.combined.roles import Login

ROOT = "up"
"""Payloads of topics that end with this level have their readings in an object of this name."""
OTHER = "mallory"


@dataclass(eq=False)
class Message:
    """A published message and its outcome: `accepted`, `refused`, `not retained`, or None while unknown.

    `attributes` are those before the role's `set`, and `payload` is None for an SDK publication. `is_honest` means that
    no attribute has conflicting values, so a role that allows the attributes must accept the message.
    """

    number: int
    login: Login
    attributes: dict
    payload: bytes | None = None
    properties: tuple = ()
    is_honest: bool = True
    retain: bool = False
    qos: int = 1
    sent: float | None = None
    outcome: str | None = None
    must_not_come: bool = field(default=False, repr=False)

    @property
    def topic(self):
        return self.attributes["topic"]

    def attributes_under(self, rights):
        """Return the attributes before `set`. A restricted program's raw payload is read like an MQTT message."""
        if rights.is_restricted and "\0content" in self.attributes:
            return json.loads(self.attributes["\0content"].removeprefix("1@")) | {"topic": self.topic}
        return self.attributes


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
