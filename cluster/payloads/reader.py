"""Converts a topic and payload to attributes.

    topic home/kitchen, payload {"temperature": 23.2, "wind": {"speed": 3.5}, "tags": ["a"]}
        -> temperature = 23.2, wind.speed = 3.5, tags.0 = "a", topic = "home/kitchen"
    topic home/kitchen/temperature, payload 21.7
        -> value = 21.7, topic = ...

If two sources provide the same name, the first of these wins: the topic, the device table, the rule's `attributes`, the
payload's own values, the values outside the rule's `root`, and values in lists. When a publication is full,
values are dropped in the opposite order.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from cluster.payloads.decoded import Batch, UndecodableError, Value
from cluster.payloads.devices import DeviceTable
from cluster.payloads.flattening import INTEGER_LOWEST, NAME_BYTES, Collector, named_values
from cluster.payloads.formats import (
    DECODERS,
    JSON_ERRORS,
    JSON_STARTS,
    decode_strict_json,
    detect,
    format_of_content_type,
)
from cluster.payloads.mapping import child, time_and_position
from cluster.payloads.rules import AUTO, PayloadRule, TopicMeaning, compile_rules
from cluster.payloads.senml import is_pack, resolve_pack
from cluster.payloads.sparkplug import SparkplugDecoder, is_sparkplug_topic
from cluster.payloads.text import short_text
from cluster.payloads.unread import NO_ROOT, NO_VALUES, TOO_LARGE, UNKNOWN_ALIASES, DecodingLosses

ATTRIBUTES: Final = 256
STRING_BYTES: Final = 64 * 1024
PUBLICATION_BYTES: Final = 1 << 20

_KNOWN_TOPICS = 50_000
_KNOWN_TOPIC_LENGTH: Final = 256
_WORD_BYTES: Final = 16
_LITERALS: Final = (b"true", b"false", b"null")
_BACKSLASH: Final = ord("\\")
_WITHOUT_RULE: Final = TopicMeaning({})
_NOTHING_FIXED: Final[Mapping[str, Value]] = {}

_FlatName = Annotated[str, Meta(min_length=1, max_length=NAME_BYTES // 4)]
_FlatValue = Annotated[int, Meta(ge=INTEGER_LOWEST, le=2**63 - 1)] | float | str | bool | None
_decode_flat = msgspec.json.Decoder(dict[_FlatName, _FlatValue]).decode
_decode_object = msgspec.json.Decoder(dict).decode
_decode_number = msgspec.json.Decoder(int | float).decode


def _read_word(payload: bytes, meaning: TopicMeaning) -> dict[str, Value] | None:
    """The fast path for a short payload that is one number or word. Return None for any other payload."""
    if payload.isalpha():
        return {meaning.value: payload.decode()} if meaning.format == AUTO and payload not in _LITERALS else None
    try:
        return {meaning.value: _decode_number(payload)}
    except JSON_ERRORS:
        return None


class PayloadReader:
    """Converts topics and payloads to attributes."""

    __slots__ = (
        "_devices",
        "_known",
        "_publication_bytes",
        "_rules",
        "attributes_max",
        "client_id",
        "losses",
        "sparkplug",
        "string_bytes",
        "user",
    )

    def __init__(
        self,
        rules: tuple[PayloadRule, ...] = (),
        attributes: int = ATTRIBUTES,
        string_bytes: int = STRING_BYTES,
        publication_bytes: int = PUBLICATION_BYTES,
        devices: DeviceTable | None = None,
    ) -> None:
        """Compile the rules. Raises ConfigError for an invalid one.

        Args:
            attributes: Maximum number of attributes in a publication.
            string_bytes: Maximum size of a string attribute.
            publication_bytes: Maximum size of an encoded publication, which contains the payload too.
        """
        self.attributes_max = attributes
        self.string_bytes = string_bytes
        self._publication_bytes = publication_bytes
        self._devices = [devices]  # in a list, so that `adopt_rules` reaches the readers of all clients
        self.losses = DecodingLosses()
        self.sparkplug = SparkplugDecoder()
        self.client_id = ""
        """The publisher's client id, which is recorded with samples of undecodable payloads."""
        self.user: str | None = ""
        """The publishing user, or None if the client has not logged in.

        Sparkplug payloads are decoded with the birth messages of this user.
        """
        self._rules = compile_rules(rules if devices is None else (*rules, PayloadRule("#")), devices is not None)
        self._known: dict[str, TopicMeaning] = {}
        """A cache by topic, which is cleared when it reaches _KNOWN_TOPICS entries."""

    def for_client(self) -> PayloadReader:
        """Return a reader that shares all state with this one, but has its own `client_id` and `user`."""
        reader = object.__new__(PayloadReader)
        for name in self.__slots__:
            setattr(reader, name, getattr(self, name))
        reader.user = None
        return reader

    def adopt_rules(self, other: PayloadReader) -> None:
        """Use another reader's rules and device table from now on, also in the readers of connected clients."""
        self._rules[:], self._devices[:] = other._rules, other._devices
        self._known.clear()

    @property
    def devices(self) -> DeviceTable | None:
        return self._devices[0]

    @property
    def left_out(self) -> int:
        """The number of payload values that did not become attributes."""
        return self.losses.skipped

    def attributes(
        self, topic: str, payload: bytes, taken: int = 0, content_type: str | None = None
    ) -> dict[str, Value]:
        """Return a new dict with the attributes of one message.

        Payloads and values that yield no attribute are recorded in `losses`.

        Args:
            topic: A valid topic name.
            taken: The number of attributes that the caller will add, which count towards the limit.
            content_type: The media type that the publisher declares for the payload.
        """
        meaning, capacity = _WITHOUT_RULE, self.attributes_max - taken - 1
        if self._rules:
            meaning = self._known.get(topic) or self.meaning(topic)
            capacity -= len(meaning.attributes)
        found = None
        if meaning.is_plain:
            last_object = payload.rfind(b"{")
            if last_object == 0:
                found = self._read_flat(payload, capacity)
            elif last_object > 0:
                found = self._read_nested(topic, payload, capacity, meaning)
            elif len(payload) <= _WORD_BYTES <= self.string_bytes and capacity > 0 and not content_type:
                found = _read_word(payload, meaning)
        if not found:
            collector = Collector(capacity, self.string_bytes)
            if problem := self._collect(collector, topic, payload, meaning, content_type, self.user, _NOTHING_FIXED):
                self.losses.record(topic, payload, self.client_id, meaning, problem)
            self.losses.skipped += collector.skipped
            found = collector.found
        # Set these last, so that a payload cannot spoof its topic.
        if meaning.attributes:
            found |= meaning.attributes
        found["topic"] = topic
        return found

    def attributes_again(
        self, topic: str, payload: bytes, content_type: str | None, user: str, fixed: Mapping[str, Value]
    ) -> dict[str, Value]:
        """Extract a message's attributes again after the publisher's role has rewritten its payload.

        `losses` is not updated, so that nothing is counted twice.

        Args:
            fixed: The values that the role sets. They select the row of the device table.
        """
        meaning = self.meaning(topic)
        collector = Collector(self.attributes_max - len(meaning.attributes) - 1, self.string_bytes)
        self._collect(collector, topic, payload, meaning, content_type, user, fixed)
        return {**collector.found, **meaning.attributes, "topic": topic}

    def record_too_large(self, topic: str, payload: bytes) -> None:
        """Record that the caller dropped a payload's attributes, because the publication would be too large."""
        self.losses.record(topic, payload, self.client_id, self.meaning(topic), TOO_LARGE)

    def meaning(self, topic: str) -> TopicMeaning:
        """Return how to read this topic's payloads, according to the first configured payload rule that matches."""
        if not self._rules:
            return _WITHOUT_RULE
        if (meaning := self._known.get(topic)) is None:
            meaning = next(filter(None, (rule.meaning(topic) for rule in self._rules)), _WITHOUT_RULE)
            if len(self._known) >= _KNOWN_TOPICS:
                self._known.clear()
            if len(topic) <= _KNOWN_TOPIC_LENGTH:
                self._known[topic] = meaning
        return meaning

    def space_bytes(self, topic: str, payload: bytes) -> int:
        """Return how many bytes of the publication size limit are left for a message's attributes.

        Allows for the payload being stored as base64.
        """
        stored_bytes = len(payload) if payload.isascii() else 4 * len(payload) // 3
        return self._publication_bytes - stored_bytes - 2 * len(topic.encode()) - 256

    def _read_flat(self, payload: bytes, capacity: int) -> dict[str, Value] | None:
        """Decode a flat JSON object that is within all limits. Return None for any other payload.

        This is several times faster than `_collect`, because the decoder checks the limits. Payloads with a backslash
        are excluded, since an escape could put a null character into a name.
        """
        if len(payload) > self.string_bytes or _BACKSLASH in payload:
            return None
        try:
            found = _decode_flat(payload)
        except (msgspec.DecodeError, UnicodeDecodeError):
            return None
        return found if len(found) <= capacity and "topic" not in found else None

    def _read_nested(self, topic: str, payload: bytes, capacity: int, meaning: TopicMeaning) -> dict[str, Value] | None:
        """The fast path for a valid JSON object with nested objects. Return None for any other payload."""
        try:
            document = _decode_object(payload)
        except JSON_ERRORS:
            return None
        collector = Collector(capacity, self.string_bytes)
        collector.add_members(document.items())
        if collector.lists and meaning.lists:
            collector.expand_lists(self.space_bytes(topic, payload))
        if collector.found:
            self.losses.skipped += collector.skipped
        return collector.found

    def _collect(
        self,
        collector: Collector,
        topic: str,
        payload: bytes,
        meaning: TopicMeaning,
        content_type: str | None,
        user: str | None,
        fixed: Mapping[str, Value],
    ) -> str:
        """Add a payload's attributes to `collector`.

        Returns the reason if the payload itself yields no attributes, otherwise "".
        """
        if not payload:
            return ""  # an empty message clears a retained one, and is no reading
        document, problem = None, ""
        if meaning.format != "none":
            try:
                document = self._decode(collector, topic, payload, meaning, content_type, user)
            except UndecodableError as error:
                problem = str(error)
            else:
                document, problem = self._flatten(collector, document, meaning, topic, payload)
        if not meaning.is_plain:
            self._add_configured(collector, topic, document, meaning, fixed)
        return problem

    def _decode(
        self,
        collector: Collector,
        topic: str,
        payload: bytes,
        meaning: TopicMeaning,
        content_type: str | None,
        user: str | None,
    ) -> Any:
        """Decode a payload in the format that its rule, content type, topic or bytes indicate, in that order."""
        if meaning.format == "sparkplug":
            return self.sparkplug.decode(topic, payload, user)
        if meaning.format != AUTO:
            return DECODERS[meaning.format](payload)
        if content_type and (declared := format_of_content_type(content_type)):
            with suppress(UndecodableError):
                return DECODERS[declared](payload)
        if payload[0] in JSON_STARTS:
            try:
                return decode_strict_json(payload)
            except JSON_ERRORS:
                pass
        if topic[0] == "s" and is_sparkplug_topic(topic) and short_text(payload) is None:
            return self.sparkplug.decode(topic, payload, user)
        name, document = detect(payload)
        if name in ("influx", "ultralight") and not meaning.root and (text := short_text(payload)):
            collector.add(meaning.value, text)  # like any other short text
        return document

    def _flatten(
        self, collector: Collector, document: Any, meaning: TopicMeaning, topic: str, payload: bytes
    ) -> tuple[Any, str]:
        """Add a decoded payload's values to `collector`.

        Returns the document in plain types, and the reason if it has no values, otherwise "".
        """
        content, problem = document, NO_VALUES
        for key in meaning.root:
            content, problem = child(content, key), NO_ROOT
        if type(content) is list and is_pack(content):
            with suppress(UndecodableError):
                content = resolve_pack(content)
        kind = type(content)
        if kind is dict:
            collector.add_members(content.items())
        elif kind is Batch:
            collector.skipped += content.skipped
            if content.skipped and is_sparkplug_topic(topic):
                problem = UNKNOWN_ALIASES
            collector.add_members((newest := content.newest()).items())
            if len(content.readings) > 1:
                collector.queue_list([one.attributes() for one in content.readings[: collector.capacity]])
            document = document if meaning.root else newest
        elif kind is list:
            if meaning.lists and content and type(content[-1]) is dict and not any(named_values(content[-1:])):
                collector.add_members(content[-1].items())  # a batch of readings, of which the last is the newest
            collector.queue_list(content)
        elif content is not None:
            collector.add(meaning.value, content)
        is_root_empty = bool(meaning.root) and not collector.found and not collector.lists
        if meaning.root and type(document) is dict:
            outside = document.items() if meaning.keeps_paths else time_and_position(document, content)
            collector.add_members(member for member in outside if member[0] not in collector.found)
        if collector.lists and meaning.lists:
            collector.expand_lists(self.space_bytes(topic, payload))
        return document, problem if is_root_empty or not collector.found else ""

    def _add_configured(
        self, collector: Collector, topic: str, document: Any, meaning: TopicMeaning, fixed: Mapping[str, Value]
    ) -> None:
        """Add the attributes from the payload rule's mapping and from the device table.

        If there are then too many attributes, the payload's last values are dropped.
        """
        found, levels = collector.found, meaning.attributes | {"topic": topic}
        added: dict[str, Value] = {}
        if (mapping := meaning.mapping) is not None:
            for name in mapping.sources:
                for value in filter(collector.is_valid, mapping.candidates(name, levels, document, found)):
                    added[name] = value
                    break
            mapping.convert_numbers(found)
        if (devices := self.devices) is not None:
            sources = (fixed, levels, added, found)
            added |= devices.row(next((one[devices.key] for one in sources if devices.key in one), None))
        if added:
            merged = added | found | added
            collector.found = dict(list(merged.items())[: max(collector.capacity, 0)])
            collector.skipped += len(merged) - len(collector.found)
