"""Converts an MQTT topic and payload to the attributes that filters and the SDK use, and back.

    topic home/kitchen, payload {"temperature": 23.2, "wind": {"speed": 3.5}, "tags": ["a"]}
        -> temperature = 23.2, wind.speed = 3.5, topic = "home/kitchen"
    topic home/kitchen/temperature, payload 21.7
        -> value = 21.7, topic = ...

The members of a JSON object become attributes, with dotted names for nested objects. Lists are skipped. A JSON scalar,
or a short text such as ON, becomes the attribute `value`. Any other payload yields only `topic`. No message is refused:
values that cannot be attributes are skipped and counted, and subscribers receive the original payload.

Configured rules customise this for some topics. The first rule whose `topic` matches applies.

    topic: v3/{app}/devices/{device}/up     {name} captures a level, {name...} the rest; + and # are wildcards
    root: uplink_message.decoded_payload    the path to the readings in a JSON payload
    value: "{name}"                         the attribute name for a scalar payload, here taken from the topic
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
"""Maximum size of a non-JSON text payload that becomes an attribute."""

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
    """A configured rule for converting the payloads of matching topics; see the module's example."""

    topic: str
    root: str = ""
    value: str = "value"


class TopicMeaning(msgspec.Struct, frozen=True):
    """How one topic's messages become attributes, according to the payload rule that matches the topic."""

    attributes: dict[str, str]
    root: tuple[str, ...] = ()
    value: str = "value"


_WITHOUT_RULE = TopicMeaning({})


class _CompiledRule:
    """A payload rule whose topic pattern is compiled to a regular expression."""

    def __init__(self, rule: PayloadRule, number: int) -> None:
        """Compile a rule. Raises ConfigError, which identifies the rule by `number`."""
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
        # `a/#` also matches `a`.
        self._pattern = re.compile(text.removesuffix("/.*") + "(?:/.*)?" if levels[-1] == "#" and levels[1:] else text)
        self._names = tuple(names)
        self._root = tuple(rule.root.split(".")) if rule.root else ()
        self._value = rule.value
        unknown = {found[1] for found in _PLACE.finditer(rule.value)} - set(names)
        if unknown or not rule.value:
            raise ConfigError(f"{where}: value names {sorted(unknown) or 'nothing'}, which is no level of the topic")

    def meaning(self, topic: str) -> TopicMeaning | None:
        """Return how this payload rule reads the topic's messages, or None if the topic does not match."""
        found = self._pattern.fullmatch(topic)
        if found is None:
            return None
        levels = dict(zip(self._names, found.groups(), strict=True))
        value = _PLACE.sub(lambda place: levels[place[1]], self._value)
        if not value or value == "topic" or len(value.encode()) > NAME_BYTES:
            value = "value"
        return TopicMeaning(levels, self._root, value)


class PayloadReader:
    """Converts topics and payloads to attributes."""

    def __init__(
        self, rules: tuple[PayloadRule, ...] = (), attributes: int = ATTRIBUTES, string_bytes: int = STRING_BYTES
    ) -> None:
        """Compile the rules. Raises ConfigError for an invalid one.

        Args:
            attributes: Maximum number of attributes in a publication.
            string_bytes: Maximum size of a string attribute.
        """
        self.attributes_max = attributes
        self.string_bytes = string_bytes
        self.left_out = 0
        """How many payload values did not become attributes: too many, too long, out of range or wrongly named."""
        self._rules = [_CompiledRule(rule, number) for number, rule in enumerate(rules, 1)]
        # A cache by topic, which is cleared when it reaches _KNOWN_TOPICS entries.
        self._known: dict[str, TopicMeaning] = {}
        self._decode = msgspec.json.Decoder().decode

    def attributes(self, topic: str, payload: bytes, taken: int = 0) -> dict[str, Value]:
        """Return a new dict with the attributes of one message.

        Args:
            topic: A valid topic name.
            taken: The number of attributes that the caller will add, which count towards the limit.
        """
        meaning, capacity = _WITHOUT_RULE, self.attributes_max - taken - 1
        if self._rules:
            meaning = self.meaning(topic)
            capacity -= len(meaning.attributes)
        found = None if meaning.root else self._read_flat(payload, capacity)
        if found is None:
            found = self._read(payload, meaning, capacity)
        # Set these last, so that a payload cannot spoof its topic.
        if meaning.attributes:
            found |= meaning.attributes
        found["topic"] = topic
        return found

    def _read_flat(self, payload: bytes, capacity: int) -> dict[str, Value] | None:
        """Decode a flat JSON object that is within all limits. Return None for any other payload.

        This is several times faster than `_read`, because the decoder checks the limits. Payloads with a backslash are
        excluded, since an escape could put a null character into a name.
        """
        if payload.rfind(b"{") != 0 or len(payload) > self.string_bytes or _BACKSLASH in payload:
            return None
        try:
            found = _decode_flat(payload)
        except (msgspec.DecodeError, UnicodeDecodeError):
            return None
        return found if len(found) <= capacity and "topic" not in found else None

    def _read(self, payload: bytes, meaning: TopicMeaning, capacity: int) -> dict[str, Value]:
        """Return at most `capacity` attributes of any payload."""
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
        """Return how to read this topic's payloads, according to the first configured payload rule that matches."""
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
        """Add an attribute if its name and value are within the limits; otherwise count it as skipped."""
        kind = type(value)
        if kind is float:
            fits = value - value == 0.0  # false only for infinities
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
            and name[0] != "\0"  # reserved for the encoded payload, see `wire/content.py`
            and len(name) <= NAME_BYTES
            and (name.isascii() or len(name.encode()) <= NAME_BYTES)
        ):
            found[name] = value
        else:
            self.left_out += 1


def _short_text(payload: bytes) -> str | None:
    """Return the payload as text if it is short and printable, such as ON or offline; otherwise None."""
    if not 0 < len(payload) <= TEXT_BYTES:
        return None
    try:
        text = payload.decode().strip()
    except UnicodeDecodeError:
        return None
    return text if text.isprintable() and text[:1] not in ("", "{", "[", '"') else None


def message_of(attributes: Mapping[str, Value], client_id: str) -> tuple[str, bytes]:
    """Return the MQTT topic and JSON payload for an SDK publication.

    The topic is the attribute `topic` if that is a valid topic name, otherwise `kittiwake/CLIENT_ID`.
    """
    topic = attributes.get("topic")
    if not is_topic(topic):
        return topic_of_client(client_id), msgspec.json.encode(attributes)
    return topic, msgspec.json.encode({name: value for name, value in attributes.items() if name != "topic"})
