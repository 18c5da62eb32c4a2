"""Topic and payload of MQTT -> attributes, which filters and the SDK know; and the way back.

    topic home/kitchen, payload {"temperature": 23.2, "wind": {"speed": 3.5}, "tags": ["a"]}
        -> temperature = 23.2, wind.speed = 3.5, topic = "home/kitchen"
    topic home/kitchen/temperature, payload 21.7
        -> value = 21.7, topic = ...

A JSON object gives its values, nested ones with dots; lists are no attributes. Any other JSON value, and a short text
such as ON, is `value`. Anything else gives the topic alone. Nothing is ever refused: what can't be an attribute is left
out and counted, and subscribers get the payload's bytes as they came.

Rules in the configuration say more about some topics: the first whose `topic` matches counts.

    topic: v3/{app}/devices/{device}/up     levels that become attributes; + and # as in MQTT, {name...} takes the rest
    root: uplink_message.decoded_payload    the part of a JSON payload that has the readings
    value: "{name}"                         what a payload of one value is called, here as the level {name} says
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from cluster.errors import ConfigError
from cluster.mqtt.topics import is_topic, topic_of_client

Value = bool | int | float | str | None

ATTRIBUTES = 256
NAME_BYTES = 256
STRING_BYTES = 64 * 1024
NESTING = 16
TEXT_BYTES = 256
"""How long a payload that is no JSON may be to count as a value."""

_INTEGER_LOWEST, _INTEGER_END = -(2**63), 2**64
_KNOWN_TOPICS = 50_000
_KNOWN_TOPIC_LENGTH = 256
_JSON_STARTS = b'{["-0123456789tfn \t\r\n'
"""The bytes that JSON can start with. Checking them is much cheaper than a failed parse."""
_BACKSLASH = ord("\\")
_PLACE = re.compile(r"\{([^{}/]+?)(\.\.\.)?\}")

_FlatName = Annotated[str, Meta(min_length=1, max_length=NAME_BYTES // 4)]
_FlatValue = Annotated[int, Meta(ge=_INTEGER_LOWEST, le=2**63 - 1)] | float | str | bool | None
_decode_flat = msgspec.json.Decoder(dict[_FlatName, _FlatValue]).decode


class PayloadRule(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What the payloads of some topics mean; the text above has an example."""

    topic: str
    root: str = ""
    value: str = "value"


class TopicMeaning(msgspec.Struct, frozen=True):
    """What a topic says about its payloads: the attributes from its levels, and from where to take the others."""

    attributes: dict[str, str]
    root: tuple[str, ...] = ()
    value: str = "value"


_WITHOUT_RULE = TopicMeaning({})


class _CompiledRule:
    """A rule, ready to be matched with topics."""

    def __init__(self, rule: PayloadRule, number: int) -> None:
        """number: of the rule, for errors."""
        where = f"payload rule {number} ({rule.topic})"
        levels = rule.topic.split("/")
        pattern, names = [], []
        for at, level in enumerate(levels):
            found = _PLACE.fullmatch(level)
            takes_rest = level == "#" or (found is not None and found[2] is not None)
            if takes_rest and at < len(levels) - 1:
                raise ConfigError(f"{where}: {level} must be the last level")
            if found is not None:
                names.append(found[1])
                pattern.append("(.+)" if takes_rest else "([^/]*)")
            elif level in ("+", "#"):
                pattern.append("[^/]*" if level == "+" else ".*")
            elif set(level) & set("+#{}"):
                raise ConfigError(f"{where}: a level is a word, +, # or one {{name}}, not {level}")
            else:
                pattern.append(re.escape(level))
        for name in names:
            if name == "topic" or names.count(name) > 1 or len(name.encode()) > NAME_BYTES:
                raise ConfigError(f"{where}: {{{name}}} is taken, or longer than {NAME_BYTES} bytes")
        text = "/".join(pattern)
        # `a/#` matches `a` as well.
        self._pattern = re.compile(text.removesuffix("/.*") + "(?:/.*)?" if levels[-1] == "#" and levels[1:] else text)
        self._names = tuple(names)
        self._root = tuple(rule.root.split(".")) if rule.root else ()
        self._value = rule.value
        unknown = {found[1] for found in _PLACE.finditer(rule.value)} - set(names)
        if unknown or not rule.value:
            raise ConfigError(f"{where}: value names {sorted(unknown) or 'nothing'}, which is no level of the topic")

    def meaning(self, topic: str) -> TopicMeaning | None:
        """Return what the rule says about a topic; None if it is not about it."""
        found = self._pattern.fullmatch(topic)
        if found is None:
            return None
        levels = dict(zip(self._names, found.groups(), strict=True))
        value = _PLACE.sub(lambda place: levels[place[1]], self._value)
        if not value or value == "topic" or len(value.encode()) > NAME_BYTES:
            value = "value"
        return TopicMeaning(levels, self._root, value)


class PayloadReader:
    """Turns topics and payloads into attributes.

    left_out: values that could not be attributes, so far: too many, too long, out of range, or set by the topic.
    """

    def __init__(
        self, rules: tuple[PayloadRule, ...] = (), attributes: int = ATTRIBUTES, string_bytes: int = STRING_BYTES
    ) -> None:
        """attributes, string_bytes: the limits of a publication. Raises ConfigError for a rule that means nothing."""
        self.attributes_max = attributes
        self.string_bytes = string_bytes
        self.left_out = 0
        self._rules = [_CompiledRule(rule, number) for number, rule in enumerate(rules, 1)]
        # Of topics that came before; emptied when it holds _KNOWN_TOPICS.
        self._known: dict[str, TopicMeaning] = {}
        self._decode = msgspec.json.Decoder().decode

    def attributes(self, topic: str, payload: bytes, taken: int = 0) -> dict[str, Value]:
        """Return the attributes of one publication; the caller owns them.

        topic: a valid one. taken: how many attributes the publication has besides.
        """
        meaning = self.meaning(topic) if self._rules else _WITHOUT_RULE
        capacity = self.attributes_max - len(meaning.attributes) - taken - 1
        found = None if meaning.root else self._read_flat(payload, capacity)
        if found is None:
            found = self._read(payload, meaning, capacity)
        # Last, so that no payload can pretend another topic.
        if meaning.attributes:
            found |= meaning.attributes
        found["topic"] = topic
        return found

    def _read_flat(self, payload: bytes, capacity: int) -> dict[str, Value] | None:
        """Return the attributes of the usual payload, a flat JSON object of which nothing is left out; else None.

        The decoder checks the limits, several times as fast as `_read`. Only an escape can put a null into a name.
        """
        if payload.rfind(b"{") != 0 or len(payload) > self.string_bytes or _BACKSLASH in payload:
            return None
        try:
            found = _decode_flat(payload)
        except (msgspec.DecodeError, UnicodeDecodeError):
            return None
        return found if len(found) <= capacity and "topic" not in found else None

    def _read(self, payload: bytes, meaning: TopicMeaning, capacity: int) -> dict[str, Value]:
        """Return the attributes of any payload, at most `room` of them."""
        found: dict[str, Value] = {}
        try:
            content: Any = self._decode(payload) if payload[:1] in _JSON_STARTS else _short_text(payload)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            content = _short_text(payload)
        for name in meaning.root:
            content = content.get(name) if type(content) is dict else None
        if type(content) is dict:
            self._flatten(content, "", 0, found, capacity)
        elif content is not None and type(content) is not list:
            self._add(meaning.value, content, found, capacity)
        return found

    def meaning(self, topic: str) -> TopicMeaning:
        """Return what the first matching rule says about a topic."""
        return (self._known.get(topic) or self._meaning(topic)) if self._rules else _WITHOUT_RULE

    def _meaning(self, topic: str) -> TopicMeaning:
        for rule in self._rules:
            meaning = rule.meaning(topic)
            if meaning is not None:
                break
        else:
            meaning = _WITHOUT_RULE
        if len(self._known) >= _KNOWN_TOPICS:
            self._known.clear()
        if len(topic) <= _KNOWN_TOPIC_LENGTH:
            self._known[topic] = meaning
        return meaning

    def _flatten(
        self, content: dict[str, Any], prefix: str, depth: int, found: dict[str, Value], capacity: int
    ) -> None:
        for key, value in content.items():
            if type(value) is dict:
                if depth < NESTING:
                    self._flatten(value, f"{prefix}{key}.", depth + 1, found, capacity)
                else:
                    self.left_out += 1
            elif type(value) is not list:
                self._add(prefix + key, value, found, capacity)

    def _add(self, name: str, value: Any, found: dict[str, Value], capacity: int) -> None:
        """Add an attribute, if it can be one."""
        kind = type(value)
        if kind is float:
            fits = value - value == 0.0  # false for infinities alone
        elif kind is int:
            fits = _INTEGER_LOWEST <= value < _INTEGER_END
        elif kind is str:
            fits = len(value) <= self.string_bytes and (value.isascii() or len(value.encode()) <= self.string_bytes)
        else:
            fits = True
        if (
            fits
            and name
            and name not in found
            and len(found) < capacity
            and name != "topic"
            and name[0] != "\0"  # the content's own names, see `wire/content.py`
            and len(name) <= NAME_BYTES
            and (name.isascii() or len(name.encode()) <= NAME_BYTES)
        ):
            found[name] = value
        else:
            self.left_out += 1


def _short_text(payload: bytes) -> str | None:
    """Return a payload that is a short text, as switches send ON or offline; None for any other."""
    if not 0 < len(payload) <= TEXT_BYTES:
        return None
    try:
        text = payload.decode().strip()
    except UnicodeDecodeError:
        return None
    return text if text.isprintable() and text[:1] not in ("", "{", "[", '"') else None


def message_of(attributes: Mapping[str, Value], client_id: str) -> tuple[str, bytes]:
    """Return topic and payload under which MQTT subscribers get what a client of the SDK has published.

    The topic is its attribute `topic`, if that can be one, else `kittiwake/CLIENT_ID`. The payload is JSON.
    """
    topic = attributes.get("topic")
    if not is_topic(topic):
        return topic_of_client(client_id), msgspec.json.encode(attributes)
    return topic, msgspec.json.encode({name: value for name, value in attributes.items() if name != "topic"})
