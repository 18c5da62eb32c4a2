"""Converts a topic and payload to attributes.

    topic home/kitchen, payload {"temperature": 23.2, "wind": {"speed": 3.5}, "tags": ["a"]}
        -> temperature = 23.2, wind.speed = 3.5, tags.0 = "a", topic = "home/kitchen"
    topic home/kitchen/temperature, payload 21.7
        -> value = 21.7, topic = ...

If two sources provide the same name, the first of these wins: the topic, the device table, the rule's `attributes`, the
payload's own values, the values outside the rule's `root`, and values in lists. When a publication is full,
values are dropped in the opposite order.

A topic's *meaning* is what its payload rule prescribes (`rules.py`). `capacity` is the number of attributes left for
the payload, after `topic` and the captured topic levels. Simple JSON takes the fast `_read_*` paths, and the rest goes
through a `Collector`. With `traces`, that also records *copies*: pairs of names that hold the same value.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Any, Final, NamedTuple

import msgspec
from msgspec import Meta

from cluster.helpers import fast_paths
from cluster.helpers.empty import NO_SET
from cluster.helpers.repeated_hour.messages import LocalReading, MessagePasses
from cluster.language.mixed import UNLISTED
from cluster.payloads.decoded import (
    CUT,
    DECODED_BYTES,
    DecodedReadings,
    TooLargeError,
    UndecodableError,
    Value,
    check_readings,
)
from cluster.payloads.devices import DeviceTable
from cluster.payloads.documents import UNDECODED, add_document, add_envelope, add_mixed, configured_position
from cluster.payloads.flattening import (
    ATTRIBUTES,
    INTEGER_LOWEST,
    NAME_BYTES,
    STRING_BYTES,
    Collector,
    encoded_bytes,
    named_values,
)
from cluster.payloads.formats import (
    DECODERS,
    JSON_ERRORS,
    JSON_STARTS,
    decode_json_start,
    decode_strict_json,
    detect,
    format_of_content_type,
    json_lines,
)
from cluster.payloads.garbage import without_collections
from cluster.payloads.positions import COORDINATES
from cluster.payloads.reading_time import TIME
from cluster.payloads.rules import AUTO, PayloadRule, TopicMeaning, compile_rules, meaning_of
from cluster.payloads.senml import is_pack, resolve_pack
from cluster.payloads.sharing import Described
from cluster.payloads.sparkplug import METRICS_MAX, SOURCE_NAMES, SparkplugDecoder, in_parts, is_sparkplug_topic
from cluster.payloads.splitting import divided, is_batch, parts_of
from cluster.payloads.text import short_text
from cluster.payloads.unread import NO_ROOT, NO_VALUES, TOO_LARGE, UNKNOWN_ALIASES, DecodingLosses

PUBLICATION_BYTES: Final = 1 << 20

_KNOWN_TOPICS = 200_000
_KNOWN_TOPIC_LENGTH: Final = 256
_OVERHEAD_BYTES: Final = 256  # a margin for the encoding of a publication
_WORD_BYTES: Final = 16  # the longest payload that `_read_word` takes
_SINGLE_BYTES: Final = 2048  # the longest payload that `single` decodes, perhaps in vain
_LITERALS: Final = (b"true", b"false", b"null")
_BACKSLASH, _BRACKET, _NEWLINE = b"\\[\n"
_WITHOUT_RULE: Final = TopicMeaning({})
_NOTHING_FIXED: Final[Mapping[str, Value]] = {}
_NAME_CHARACTERS: Final = NAME_BYTES // 4  # so many fit, whatever they are

_FlatName = Annotated[str, Meta(min_length=1, max_length=_NAME_CHARACTERS)]
_FlatValue = Annotated[int, Meta(ge=INTEGER_LOWEST, le=2**63 - 1)] | float | str | bool | None
_decode_flat = msgspec.json.Decoder(dict[_FlatName, _FlatValue]).decode
_decode_flat_list = msgspec.json.Decoder(list[dict[_FlatName, _FlatValue]]).decode
_Members3 = Annotated[dict[_FlatName, _FlatValue], Meta(min_length=1)]
_Members2 = Annotated[dict[_FlatName, _FlatValue | _Members3], Meta(min_length=1)]
_Members1 = Annotated[dict[_FlatName, _FlatValue | _Members2], Meta(min_length=1)]
_decode_nested = msgspec.json.Decoder(dict[_FlatName, _FlatValue | _Members1]).decode
_decode_number = msgspec.json.Decoder(int | float).decode


class _Message(NamedTuple):
    """A message, with everything that decides how it is read."""

    topic: str
    payload: bytes
    meaning: TopicMeaning
    content_type: str | None
    user: str | None
    fixed: Mapping[str, Value]
    """The values that the user's role sets."""


class _Decoded(msgspec.Struct, gc=False):
    """The result of decoding a payload."""

    document: Any = None
    text: str | None = None
    """The whole payload, if it is also an attribute, like any other short text."""
    problem: str = ""
    """Why the payload could not be decoded, or ""."""


class _Collected(msgspec.Struct, gc=False):
    """The readings of a message."""

    collectors: list[Collector]
    """There is at least one."""
    problem: str
    """Why the payload itself yields no attributes, or ""."""
    excess: str = ""
    """Why the message is too large to be split, or ""."""


def _read_word(payload: bytes, meaning: TopicMeaning) -> dict[str, Value] | None:
    """The fast path for a short payload that is one number or word. Return None for any other payload."""
    if payload.isalpha():
        return {meaning.value: payload.decode()} if meaning.format == AUTO and payload not in _LITERALS else None
    try:
        return {meaning.value: _decode_number(payload)}
    except JSON_ERRORS:
        return None


def _add_leaves(values: dict[str, Value], members: dict[str, Any], prefix: str) -> int:
    """Add the scalars of an object and of those in it under their paths, and return how many there are."""
    count = len(members)
    for name, value in members.items():
        if type(value) is dict:
            count += _add_leaves(values, value, f"{prefix}{name}.") - 1
        else:
            values[prefix + name] = value
    return count


def _local_reading(collector: Collector) -> LocalReading | None:
    if collector.repeated_hour is None or type(at_s := collector.found.get(TIME)) is not float:
        return None
    return LocalReading(collector.repeated_hour, at_s, collector.found)


def _keep_passes(collectors: list[Collector], earlier: Sequence[Mapping[str, Any]]) -> None:
    """Give each time in a repeated hour the pass that was chosen when its message was first read."""
    for collector, attributes in zip(collectors, earlier, strict=False):
        if (reading := _local_reading(collector)) is not None and attributes.get(TIME) in reading.possible_times_s:
            collector.found[TIME] = float(attributes[TIME])


class PayloadReader:
    """Converts topics and payloads to attributes."""

    __slots__ = (
        "_devices",
        "_known",
        "_passes",
        "_publication_bytes",
        "_rules",
        "_sparkplug_topics",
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
        clock: Callable[[], float] | None = None,
    ) -> None:
        """Compile the rules. Raises ConfigError for an invalid one.

        Args:
            attributes: Maximum number of attributes in a publication.
            string_bytes: Maximum size of a string attribute.
            publication_bytes: Maximum size of an encoded publication, which contains the payload too.
            clock: Returns the Unix time at which the current message arrived, which dates it in a repeated hour.
        """
        self.attributes_max = attributes
        self.string_bytes = string_bytes
        self._publication_bytes = publication_bytes
        self._devices = [devices]  # in a list, so that `adopt_rules` reaches the readers of all clients
        self._passes = MessagePasses(clock)
        self.losses = DecodingLosses()
        self.sparkplug = SparkplugDecoder()
        self._sparkplug_topics: set[str] = NO_SET
        """The topics whose Sparkplug birth declarations must accompany the client to another connection point."""
        self.client_id = ""
        """The publisher's client id, which is recorded with samples of undecodable payloads."""
        self.user: str | None = ""
        """The publishing user, or None if the client has not logged in.

        Sparkplug payloads are decoded with the birth messages of this user.
        """
        self._rules = compile_rules(rules, devices is not None)
        self._known: dict[str, TopicMeaning] = {}
        """A cache by topic, which is cleared when it reaches _KNOWN_TOPICS entries."""

    def for_client(self) -> PayloadReader:
        """Return a reader that shares all state with this one, but has its own `client_id` and `user`."""
        reader = object.__new__(PayloadReader)
        for name in self.__slots__:
            setattr(reader, name, getattr(self, name))
        reader.user, reader._sparkplug_topics = None, NO_SET
        return reader

    def client_state(self) -> tuple[str, str | None, dict[str, Any]]:
        """Return the arguments of `continue_client`. An edge node that stays connected does not repeat its birth."""
        return self.client_id, self.user, self.sparkplug.declared_for(self.user, self._sparkplug_topics)

    def continue_client(self, client_id: str, user: str | None, declared: dict[str, Any]) -> None:
        """Read the payloads of a client that has moved here from another process."""
        self.client_id, self.user, self._sparkplug_topics = client_id, user, set(declared) or NO_SET
        for topic, one in declared.items():
            self.sparkplug.declare(user or "", topic, one)

    def adopt_rules(self, other: PayloadReader) -> None:
        """Use another reader's rules and device table from now on, also in the readers of connected clients."""
        self._rules[:], self._devices[:] = other._rules, other._devices
        self._known.clear()

    @property
    def devices(self) -> DeviceTable | None:
        return self._devices[0]

    @property
    def meanings(self) -> list[TopicMeaning]:
        """How each rule reads its payloads, apart from what depends on the topic."""
        return [rule.general for rule in self._rules]

    def readings(
        self, topic: str, payload: bytes, taken: int = 0, content_type: str | None = None
    ) -> list[dict[str, Value]]:
        """Return the attributes of each reading in a message, in order. The arguments are those of `attributes`.

        There is at least one. A message stays whole if its rule has `split: false`, or if it is too large to be split.
        """
        meaning = self.meaning(topic)
        capacity = self.attributes_max - taken - 1 - len(meaning.attributes)  # 1 is for `topic`
        if values := self._read_simple(topic, payload, meaning, capacity, content_type):
            return [values]
        splits = meaning.splits(payload)
        is_plain = splits and meaning.is_plain and fast_paths.ENABLED and payload[:1] == b"["
        readings = self._read_flat_list(topic, payload, capacity) if is_plain else None
        if readings is None:
            message = _Message(topic, payload, meaning, content_type, self.user, _NOTHING_FIXED)
            collected = self._collect(message, capacity, splits=splits)
            if len(collected.collectors) == 1:
                return [self._attributes_of(message, collected)]
            if meaning.has_local_times:
                self._choose_passes(message, collected.collectors)
            readings = [one.finish() for one in collected.collectors]
            self._record_losses(message, collected)
        levels = {**meaning.attributes, "topic": topic}  # set last, so that a payload cannot spoof its topic
        for one in readings:
            one.update(levels)
        return readings

    def single(
        self, topic: str, payload: bytes, meaning: TopicMeaning, taken: int, content_type: str | None
    ) -> dict[str, Value] | None:
        """The fast path of `readings` for the usual message. Return None for a large payload, or one to be split."""
        capacity = self.attributes_max - taken - 1 - len(meaning.attributes)
        if values := self._read_simple(topic, payload, meaning, capacity, content_type):
            return values
        if len(payload) > _SINGLE_BYTES or (len(payload) > self.attributes_max and self.may_divide(topic, payload)):
            return None
        if _NEWLINE in payload and meaning.split and payload[:1].isalpha() and _NEWLINE in payload.rstrip():
            return None  # probably several lines of line protocol, which are too slow to decode twice
        message = _Message(topic, payload, meaning, content_type, self.user, _NOTHING_FIXED)
        splits = meaning.split if meaning.side is None else meaning.splits(payload)
        decoded = self._decoded(message, splits=splits)
        if splits and is_batch(decoded.document, meaning.root):
            return None
        collector = Collector(capacity, self.string_bytes)
        problem = self._collect_whole(collector, message, decoded)
        return self._attributes_of(message, _Collected([collector], problem))

    def attributes(
        self, topic: str, payload: bytes, taken: int = 0, content_type: str | None = None
    ) -> dict[str, Value]:
        """Return a new dict with the attributes of a whole message, however many readings it has.

        Payloads and values that yield no attribute are recorded in `losses`.

        Args:
            topic: A valid topic name.
            taken: The number of attributes that the caller will add, which count towards the limit.
            content_type: The media type that the publisher declares for the payload.
        """
        meaning = self.meaning(topic)
        capacity = self.attributes_max - taken - 1 - len(meaning.attributes)
        if values := self._read_simple(topic, payload, meaning, capacity, content_type):
            return values
        message = _Message(topic, payload, meaning, content_type, self.user, _NOTHING_FIXED)
        return self._attributes_of(message, self._collect(message, capacity, splits=False))

    def _read_simple(
        self, topic: str, payload: bytes, meaning: TopicMeaning, capacity: int, content_type: str | None
    ) -> dict[str, Value] | None:
        """The fast path for a payload that is certainly one reading. Return None for any other payload."""
        if not (meaning.is_plain and fast_paths.ENABLED):
            return None
        last_object = payload.rfind(b"{")
        if last_object == 0:  # the only brace is the first byte, so nothing is nested
            values = self._read_flat(payload, capacity)
        elif last_object > 0:
            values = self._read_nested(payload, capacity)
        elif len(payload) <= _WORD_BYTES <= self.string_bytes and capacity > 0 and not content_type:
            values = _read_word(payload, meaning)
        else:
            return None
        if values:
            # Set these last, so that a payload cannot spoof its topic.
            if meaning.attributes:
                values |= meaning.attributes
            values["topic"] = topic
        return values

    def _attributes_of(self, message: _Message, collected: _Collected) -> dict[str, Value]:
        [collector] = collected.collectors
        if message.meaning.has_local_times:
            self._choose_passes(message, collected.collectors)
        values = collector.finish()
        if collected.problem or collected.excess or collector.skipped:
            self._record_losses(message, collected)
        values |= message.meaning.attributes
        values["topic"] = message.topic
        return values

    def _choose_passes(self, message: _Message, collectors: list[Collector]) -> None:
        """Move the times that are in the second pass of a repeated hour. Call it once for a message."""
        local = [(one, reading) for one in collectors if (reading := _local_reading(one)) is not None]
        if not local:
            self._passes.expire()
            return
        times_s = self._passes.times_s((message.user, message.topic), [reading for _, reading in local])
        for (collector, _), time_s in zip(local, times_s, strict=True):
            collector.found[TIME] = float(time_s)

    def may_divide(self, topic: str, payload: bytes) -> bool:
        """Return whether a message may be Sparkplug B with more metrics than a publication has attributes."""
        return len(payload) > self.attributes_max and self._is_sparkplug(topic)

    def _is_sparkplug(self, topic: str) -> bool:
        return is_sparkplug_topic(topic) or self.meaning(topic).format == "sparkplug"

    @without_collections
    def parts(
        self, topic: str, payload: bytes, taken: int, content_type: str | None, *, splits: bool = False
    ) -> list[dict[str, Value]]:
        """Like `attributes`, but divide a message whose metrics do not fit, instead of dropping the last ones.

        With `splits`, return no parts for a message with several readings, which `readings` separates.
        """
        meaning = self.meaning(topic)
        levels = {**meaning.attributes, "topic": topic}
        message = _Message(topic, payload, meaning, content_type, self.user, _NOTHING_FIXED)
        decoded = self._decoded(message, splits=splits)
        if splits and is_batch(decoded.document, meaning.root):
            return []
        collector = Collector(capacity := self.attributes_max - taken - len(levels), self.string_bytes)
        problem = self._collect_whole(collector, message, decoded)
        parts = [collector.finish()]
        batch = collector.batch if collector.cut else ()
        measured = {name for one in batch if one.is_live for name, _ in one.values} - SOURCE_NAMES
        if not measured <= parts[0].keys():  # or a metric is an array or invalid, which only a second reading shows
            self._collect_whole(whole := Collector(2 * METRICS_MAX, self.string_bytes), message, decoded)
            if not measured.isdisjoint(whole.found.keys() - parts[0].keys()):
                collector, parts = whole, divided(whole.found, measured, capacity)
        self._record_losses(message, _Collected([collector], problem))
        return [one | levels for one in parts]

    def attributes_again(
        self,
        topic: str,
        payload: bytes,
        content_type: str | None,
        user: str,
        fixed: Mapping[str, Value],
        earlier: Sequence[Mapping[str, Any]] = (),
    ) -> dict[str, Value]:
        """Extract a message's attributes again after the publisher's role has rewritten its payload.

        `losses` is not updated, so that nothing is counted twice.

        Args:
            fixed: The values that the role sets. They select the row of the device table.
            earlier: The attributes of each reading as first extracted. They show its pass in a repeated hour.
        """
        message = _Message(topic, payload, self.meaning(topic), content_type, user, fixed)
        [(attributes, _)] = self._read_again(message, splits=False, earlier=earlier)
        return attributes

    def readings_again(
        self,
        topic: str,
        payload: bytes,
        content_type: str | None,
        user: str,
        fixed: Mapping[str, Value],
        earlier: Sequence[Mapping[str, Any]] = (),
    ) -> list[dict[str, Value]]:
        """Like `attributes_again`, but return each reading."""
        message = _Message(topic, payload, self.meaning(topic), content_type, user, fixed)
        readings = self._read_again(message, splits=message.meaning.splits(payload), earlier=earlier)
        return [attributes for attributes, _ in readings]

    def describe(self, topic: str, payload: bytes, content_type: str | None = None, user: str = "") -> list[Described]:
        """Like `readings_again`, but also report which names share a value, and what was skipped. This is slow."""
        meaning = self.meaning(topic)
        is_flat = meaning.is_plain and fast_paths.ENABLED and payload.rfind(b"{") == 0
        if is_flat and (found := self._read_flat(payload, self.attributes_max - 1 - len(meaning.attributes))):
            return [Described({**found, **meaning.attributes, "topic": topic}, {}, skipped=0, skips=[], is_blind=False)]
        message = _Message(topic, payload, meaning, content_type, user, _NOTHING_FIXED)
        readings = self._read_again(message, splits=meaning.splits(payload), traces=True)
        return [one.describe(attributes) for attributes, one in readings]

    def describe_whole(self, topic: str, payload: bytes, content_type: str | None) -> Described:
        """Like `describe`, for a message that was published as one publication, however many readings it has."""
        message = _Message(topic, payload, self.meaning(topic), content_type, "", _NOTHING_FIXED)
        [(attributes, collector)] = self._read_again(message, splits=False, traces=True)
        return collector.describe(attributes)

    def _read_again(
        self, message: _Message, *, splits: bool, traces: bool = False, earlier: Sequence[Mapping[str, Any]] = ()
    ) -> list[tuple[dict[str, Value], Collector]]:
        levels = {**message.meaning.attributes, "topic": message.topic}
        collected = self._collect(message, self.attributes_max - len(levels), splits=splits, traces=traces)
        _keep_passes(collected.collectors, earlier)
        return [({**one.finish(), **levels}, one) for one in collected.collectors]

    def _record_losses(self, message: _Message, collected: _Collected) -> None:
        topic, payload, meaning = message[:3]
        if collected.problem:
            self.losses.record(topic, payload, self.client_id, meaning, collected.problem)
        if lossy := [one for one in collected.collectors if one.skipped]:
            count = sum(one.skipped for one in lossy)
            if meaning.side and meaning.side.kind in ("discovery", "bridge"):  # large by design, and without readings
                self.losses.skipped += count
            else:
                self.losses.record_skipped(topic, self.client_id, count, lossy[0].skips)
        if collected.excess:
            self.losses.record_whole(topic, self.client_id, collected.excess)

    def record_too_large(self, topic: str, payload: bytes) -> None:
        """Record that the caller dropped a payload's attributes, because the publication would be too large."""
        self.losses.record(topic, payload, self.client_id, self.meaning(topic), TOO_LARGE)

    def meaning(self, topic: str) -> TopicMeaning:
        """Return how to read this topic's payloads, according to the first configured payload rule that matches."""
        # Without rules, only `presets.STANDARD_TOPICS` have a meaning.
        if not (self._rules or "spBv1.0/" in topic or "homeassistant/" in topic or "STATE/" in topic):
            return _WITHOUT_RULE
        if (meaning := self._known.get(topic)) is None:
            meaning = meaning_of(topic, self._rules, _WITHOUT_RULE)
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
        return self._publication_bytes - stored_bytes - 2 * len(topic.encode()) - _OVERHEAD_BYTES

    def _read_flat(self, payload: bytes, capacity: int) -> dict[str, Value] | None:
        """Decode a flat JSON object that is within all limits. Return None for any other payload.

        This is several times faster than `_collect_whole`, because the decoder checks the limits. Payloads with a
        backslash are excluded, since an escape could put a null character into a name.
        """
        if len(payload) > self.string_bytes or _BACKSLASH in payload:
            return None
        try:
            values = _decode_flat(payload)
        except msgspec.DecodeError, UnicodeDecodeError:
            return None
        return values if len(values) <= capacity and "topic" not in values else None

    def _read_flat_list(self, topic: str, payload: bytes, capacity: int) -> list[dict[str, Value]] | None:
        """Like `_read_flat`, for a list of such objects that can be split."""
        if len(payload) > self.string_bytes or _BACKSLASH in payload or b'"topic"' in payload:
            return None
        try:
            readings = _decode_flat_list(payload)
        except msgspec.DecodeError, UnicodeDecodeError:
            return None
        if not readings or not all(readings) or max(map(len, readings)) > capacity or is_pack(readings):
            return None
        if b'"value"' in payload and any(named_values(readings)):
            return None
        try:
            check_readings(len(readings), len(readings) * len(topic))
        except TooLargeError:
            return None
        return readings

    def _read_nested(self, payload: bytes, capacity: int) -> dict[str, Value] | None:
        """Like `_read_flat`, for up to four levels of objects, without lists and empty objects."""
        if (size := len(payload)) > self.string_bytes or size >= DECODED_BYTES or _BRACKET in payload:
            return None
        if _BACKSLASH in payload and b"\\u0000" in payload:
            return None
        values: dict[str, Value] = {}
        try:
            count = _add_leaves(values, _decode_nested(payload), "")
        except msgspec.DecodeError, UnicodeDecodeError:
            return None
        if not 0 < count == len(values) <= capacity or "topic" in values:  # "a.b" can name two values
            return None
        # No path is longer than the payload.
        return values if size <= NAME_BYTES or max(map(len, values)) <= _NAME_CHARACTERS else None

    @without_collections
    def _collect(self, message: _Message, capacity: int, *, splits: bool, traces: bool = False) -> _Collected:
        """Collect each reading of a message if it `splits` and is within the limits, and else the whole message."""
        decoded, excess = self._decoded(message, splits=splits), ""
        is_sparkplug = type(decoded.document) is DecodedReadings and self._is_sparkplug(message.topic)
        if splits and is_sparkplug:
            decoded.document = in_parts(decoded.document, self.attributes_max)
        if splits and is_batch(decoded.document, message.meaning.root):
            try:
                return self._collect_split(message, decoded.document, capacity, traces=traces)
            except TooLargeError as error:
                excess = str(error)
            if is_sparkplug:
                decoded = self._decoded(message)  # its metrics are grouped differently
        collector = Collector(capacity, self.string_bytes, traces=traces)
        return _Collected([collector], self._collect_whole(collector, message, decoded), excess)

    def _collect_whole(self, collector: Collector, message: _Message, decoded: _Decoded) -> str:
        """Add the attributes of a whole message to `collector`. Return why the payload yields none, or ""."""
        if not message.payload:
            return ""  # an empty message clears a retained one, and is no reading
        meaning, document, text, problem = message.meaning, decoded.document, decoded.text, decoded.problem
        differing: list[str] = []
        if meaning.format != "none" and not problem:
            if text:
                collector.add(meaning.value, text)
                if collector.trace is not None:
                    collector.trace.raw_text_name = meaning.value
            document, problem, differing = add_document(collector, document, meaning, message.topic)
            self._expand_lists(collector, message, message.payload)
            if not problem and not collector.found:
                problem = NO_ROOT if meaning.root else NO_VALUES
        if not meaning.is_plain:
            self._add_configured(collector, message, document)
        if differing:
            add_mixed(collector, differing, meaning, self.devices)
        return problem

    def _collect_split(self, message: _Message, document: Any, capacity: int, *, traces: bool) -> _Collected:
        """Collect each reading of a batch. Raises TooLargeError."""
        meaning, groups = message.meaning, parts_of(document, message.meaning.root)
        problem = NO_ROOT if meaning.root else NO_VALUES  # unless a reading turns out to have a value
        collectors: list[Collector] = []
        unassigned = Collector(capacity, self.string_bytes, traces=traces)  # counts what belongs to no reading
        inherited, envelope = unassigned, None  # the latest envelope's attributes, and that envelope
        size_bytes = unread = 0
        # A group is a list of readings, and the envelope that surrounds them in the payload.
        for envelope, readings, skipped, copies, left_out, broken in groups:
            accounted = len(collectors) + unread
            unread += broken
            if skipped and is_sparkplug_topic(message.topic):
                problem = UNKNOWN_ALIASES
            unassigned.skip("", UNDECODED, skipped)
            for name, reason in left_out:
                unassigned.skip(name, reason)
            inherited = Collector(capacity, self.string_bytes, traces=traces)
            add_envelope(inherited, envelope, readings[0] if readings else None, meaning)
            self._expand_lists(inherited, message, b"")
            unassigned.take_skips(inherited)
            for reading in readings:
                collector = Collector(capacity, self.string_bytes, traces=traces)
                if type(reading) is dict:
                    collector.add_members(reading.items())
                elif type(reading) is list:
                    collector.queue_list(reading)
                elif reading is not None:
                    collector.add(meaning.value, reading)
                if not (collector.found or (collector.lists and meaning.lists)):
                    unassigned.take_skips(collector)
                    unread += bool(collector.skipped) or reading not in (None, {}, [])
                    if not collector.skipped and len(readings) > 1:
                        unassigned.skip("", "empty readings")
                    continue
                # Each reading inherits the envelope's values, but its own take precedence.
                if inherited.found:
                    collector.cut_names |= inherited.cut_names
                    collector.add_members(one for one in inherited.found.items() if one[0] not in collector.found)
                if collector.lists:
                    self._expand_lists(collector, message, b"")
                if collector.trace is not None and inherited.trace is not None:
                    collector.trace.copied_all((*copies, *inherited.trace.copies))
                if not meaning.is_plain:
                    self._add_configured(collector, message, envelope, reading)
                    # A payload rule can add values to every reading, so the size is checked as it grows.
                    size_bytes += encoded_bytes(collector.found)
                    check_readings(0, size_bytes)
                collectors.append(collector)
            if envelope and len(groups) > 1 and len(collectors) + unread == accounted:
                unread += 1  # an envelope without a reading, such as another device's error report
        check_readings(0, size_bytes + len(collectors) * len(message.topic))
        if collectors:
            # Skipped values that belong to no reading are reported once, with the first.
            collectors[0].take_skips(unassigned)
            if unread:
                # The unread parts may belong to any customer. A reading without values represents them, so that
                # the original reaches only a role that tests no values.
                collectors.insert(0, Collector(capacity, self.string_bytes, traces=traces))
                collectors[0].add(CUT, unread)
                check_readings(len(collectors))
            return _Collected(collectors, "")
        # A message without readings is still published, with the values of its envelope and of its payload rule.
        unassigned.found = inherited.found
        if not meaning.is_plain:
            self._add_configured(unassigned, message, envelope)
        if unread > 1 and unassigned.found:  # these values are those of the last envelope only
            add_mixed(unassigned, [UNLISTED, *unassigned.found], meaning, self.devices)
        return _Collected([unassigned], problem)

    def _decoded(self, message: _Message, *, splits: bool = False) -> _Decoded:
        """Decode a payload. With `splits`, a preset's batch is unwrapped, and Sparkplug metrics are grouped by time."""
        if not message.payload or message.meaning.format == "none":
            return _Decoded()
        try:
            document, text = self._decode(message, splits=splits)
        except UndecodableError as error:
            if isinstance(error, TooLargeError):
                self.losses.whole = f"the payload {error}, so it is delivered whole, and filters see no values"
            return _Decoded(problem=str(error))
        batch_key = message.meaning.batch_key if splits else ""
        if batch_key and type(document) is dict and len(document) == 1 and type(document.get(batch_key)) is list:
            document = document[batch_key]
        if type(document) is list and not message.meaning.root and is_pack(document):
            with suppress(UndecodableError):
                document = resolve_pack(document)
        return _Decoded(document, text)

    def _decode(self, message: _Message, *, splits: bool) -> tuple[Any, str | None]:
        """Decode a payload in the format that its rule, content type, topic or bytes indicate, in that order.

        Returns the document, and the whole payload if it is also an attribute, like any other short text.
        """
        topic, payload, meaning, content_type, user, _ = message
        if meaning.format == "sparkplug":
            return self._decode_sparkplug(topic, payload, user, splits=splits), None
        if _NEWLINE in payload and meaning.format in (AUTO, "json") and (lines := json_lines(payload)):
            return lines, None
        if meaning.format != AUTO:
            return DECODERS[meaning.format](payload), None
        if content_type and (declared := format_of_content_type(content_type)):
            with suppress(UndecodableError):
                return DECODERS[declared](payload), None
        if payload[0] in JSON_STARTS:
            try:
                if meaning.is_plain:  # no path of a rule can lead into the middle of a list
                    return decode_json_start(payload, max(self.attributes_max, 4)), None
                return decode_strict_json(payload), None
            except JSON_ERRORS:
                pass
        if is_sparkplug_topic(topic) and short_text(payload) is None:
            return self._decode_sparkplug(topic, payload, user, splits=splits), None
        name, document = detect(payload)
        return document, short_text(payload) if name in ("influx", "ultralight") and not meaning.root else None

    def _decode_sparkplug(self, topic: str, payload: bytes, user: str | None, *, splits: bool) -> DecodedReadings:
        batch = self.sparkplug.readings(topic, payload, user, splits=splits)
        if self.client_id and topic not in self._sparkplug_topics and self.sparkplug.declared_for(user, [topic]):
            self._sparkplug_topics = self._sparkplug_topics or set()
            self._sparkplug_topics.add(topic)
            if not len(self._sparkplug_topics) % 1024:  # now and then, drop those whose declarations were evicted
                self._sparkplug_topics = set(self.sparkplug.declared_for(user, self._sparkplug_topics))
        return batch

    def _expand_lists(self, collector: Collector, message: _Message, payload: bytes) -> None:
        """Add the values in lists. `payload` is what travels with them: no bytes for the reading of a split message."""
        if collector.lists and message.meaning.lists:
            collector.expand_lists(self.space_bytes(message.topic, payload))

    def _add_configured(self, collector: Collector, message: _Message, document: Any, reading: Any = None) -> None:
        """Add the attributes from the rule's mapping and the device table. A split message passes its `reading`."""
        meaning = message.meaning
        found, levels = collector.found, meaning.attributes | {"topic": message.topic}
        added: dict[str, Value] = {}
        # The topic's level wins, so that a device cannot pose as another. A preset, and not the user, has chosen the
        # level's name, so the payload's own value stays under another name.
        for name, level in meaning.attributes.items() if meaning.keeps_paths else ():
            if name in found and str(found[name]) != level:
                added[f"reading.{name}"] = found[name]
                if collector.trace is not None:
                    collector.trace.copied_all([(f"reading.{name}", name)])
        if (mapping := meaning.mapping) is not None:
            copies: list[tuple[str, str, Value]] = []
            values = mapping.paths.values(levels, document, found, reading)
            for name in mapping.sources:
                if name not in COORDINATES:
                    for path, value in mapping.candidates(name, values):
                        if collector.is_valid(value):
                            copies.append((name, path, value))
                            break
                elif mapping.position and name == mapping.position.names[0]:
                    copies += configured_position(collector, meaning, values)
            for name, path, value in copies:
                added[name] = value
                if name == TIME and mapping.has_local_times and type(value) is float:
                    collector.repeated_hour = mapping.repeated_hour(value, values.at(path))
                if collector.trace is not None:
                    path_below_root = path.removeprefix(".".join((*meaning.root, "")))
                    collector.trace.copied_all([(name, path), (name, path_below_root)])
            mapping.convert_numbers(found)
        if (devices := self.devices) is not None:
            added |= devices.row(message.fixed, levels, added, found)
        if added:
            collector.put_first(added)
