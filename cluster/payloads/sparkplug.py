"""Decodes Sparkplug B payloads, which are Protocol Buffers messages on `spBv1.0/GROUP/TYPE/NODE[/DEVICE]`.

The topic may have a prefix, such as one that a bridge has added.

A birth message (NBIRTH, DBIRTH) declares each metric's name, data type and numeric alias. Later data messages may carry
only the alias and the raw value, so the decoder stores the declarations. Connection points and links also save them
to disk, because an edge node behind another broker does not notice their restart, and so does not repeat its births.

Payloads are decoded before they are authorised, so declarations are stored per user. Otherwise a forged birth could
rename another user's metrics. When the store is full, the user who occupies most of it loses the oldest declarations.
"""

import re
import struct
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from functools import cache
from hashlib import sha256
from typing import Any, Final, NamedTuple

import msgspec

from cluster.payloads.decoded import BROKEN, DecodedReadings, Measured, Pairs, UndecodableError, check_count, check_size

NAMESPACE: Final = "spBv1.0/"
BIRTH_NUMBER: Final = "bdSeq"
"""The metric that pairs an edge node's death with its birth."""
SOURCE_NAMES: Final = frozenset({"topic", "group", "node", "device", "message_type", "historical", "time"})
"""The attributes of a message that are not metrics."""
PAYLOAD_BYTES: Final = 1 << 20
METRICS_MAX: Final = 20_000
DECLARED_BYTES = 32 << 20
"""Maximum memory for the metric names and types remembered from birth messages.

Each metric is estimated as _ENTRY_BYTES plus its name.
"""

_ENTRY_BYTES: Final = 250
_NAME_CHARACTERS: Final = 256
_VERSION: Final = ""
"""The key of a declaration's version. No metric has this name, so releases without versions can read the record."""
_TOPIC = re.compile(r"(?:^|/)(spBv1\.0/[^/]*/[ND](?:BIRTH|DEATH|DATA|CMD)/.*)", re.DOTALL)
_SIMULTANEOUS_MS: Final = 1000
"""Metrics that were captured within this time of the newest one form one reading, also in a split message."""
_SCHEMA: Final = {
    "Payload": "uint64 timestamp 1, Metric metrics 2, bytes body 5",
    "Template": "Metric metrics 2, bytes parameters 3, bool is_definition 5",
    "Metric": "bytes name 1, uint64 alias 2, uint64 timestamp 3, uint32 datatype 4, bool is_historical 5, "
    "bool is_null 7, uint64 int_value 10, uint64 long_value 11, float float_value 12, double double_value 13, "
    "bool boolean_value 14, bytes string_value 15, bytes bytes_value 16, Template template_value 18, "
    "PropertySet properties 9",
    "PropertySet": "bytes keys 1, PropertyValue values 2",
    "PropertyValue": "uint64 int_value 3, uint64 long_value 4",
}
"""The type, name and number of each field that the decoder uses. Strings are bytes, to tolerate invalid UTF-8."""
_GOOD: Final = 192
"""The default of the property `Quality`. As in OPC, a code with both of these bits is good, such as 216."""
_STALE: Final = 500  # Sparkplug's own code, which has those bits too
_OTHER_ATTRIBUTES: Final = len(SOURCE_NAMES) + 1  # 1 is for the content
_SIGNED_BITS: Final = {1: 8, 2: 16, 3: 32, 4: 64}
"""The width of each signed data type. Sparkplug sends these in unsigned fields, as two's complement."""
_DATE_TIME: Final = 13  # the data type of a time in Unix milliseconds
_ARRAY_CODES: Final = dict(enumerate("bhiqBHIQfd", 22))
"""The `struct` code of the elements of each numeric array type."""
_pack_float = struct.Struct("f").pack


class _Declared(NamedTuple):
    """What one birth message declares."""

    names: dict[int, str]
    """Metric names by alias."""
    types: dict[str, int]
    """Data types by metric name. The entry `_VERSION` is no metric's."""
    size_bytes: int

    @property
    def version(self) -> int:
        """A number that rises with a device's births. In a cluster, it is about the time in Unix microseconds."""
        return self.types.get(_VERSION, 0)

    def with_version(self, version: int) -> _Declared:
        return self._replace(types=self.types | {_VERSION: version})


_UNDECLARED: Final = _Declared({}, {}, 0)

SavedBirth = tuple[str, tuple[str, ...], _Declared]
"""The stored form of a birth's declarations: the user, the edge node or device, and what it has declared."""


@cache
def payload_class() -> Any:
    """Return the message class for payloads. It is built from _SCHEMA, so it works with any version of protobuf."""
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory  # slow to import, and rarely needed

    file = descriptor_pb2.FileDescriptorProto(name="sparkplug_b.proto", syntax="proto2")
    for message_name, fields in _SCHEMA.items():
        message = file.message_type.add(name=message_name)
        for kind, name, number in map(str.split, fields.split(",")):
            label = "LABEL_REPEATED" if name in ("metrics", "keys", "values") else "LABEL_OPTIONAL"
            typed = {"type": "TYPE_MESSAGE", "type_name": kind} if kind in _SCHEMA else {"type": f"TYPE_{kind.upper()}"}
            message.field.add(name=name, number=int(number), label=label, **typed)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Payload"))


def _decode_error() -> type[Exception]:
    from google.protobuf.message import DecodeError  # slow to import

    error: type[Exception] = DecodeError
    return error


def is_sparkplug_topic(topic: str) -> bool:
    """Return whether a topic carries Sparkplug B payloads. The state messages of host applications are JSON."""
    if topic.startswith(NAMESPACE):
        return not topic.startswith("STATE/", len(NAMESPACE))
    return NAMESPACE in topic and _TOPIC.search(topic) is not None


def edge_node_of(topic: str) -> tuple[str, str] | None:
    """Return the parts of a topic before and after the message type that identify its edge node, if it has one."""
    if NAMESPACE not in topic or not _TOPIC.search(topic):
        return None
    namespace, group, node, *_ = _device_key(topic)
    return f"{namespace}/{group}", node


def _levels(topic: str) -> tuple[str, list[str]]:
    """Return a topic's prefix, and its levels from the namespace on. Any first level may stand for the namespace."""
    start = found.start(1) if (found := _TOPIC.search(topic)) else 0
    return topic[:start], topic[start:].split("/")


def _message_type(levels: list[str]) -> str:
    return levels[2] if len(levels) > 2 else ""


class SparkplugDecoder:
    """Decodes Sparkplug B payloads, using the declarations of earlier birth messages."""

    def __init__(self) -> None:
        self._declared: dict[str, dict[tuple[str, ...], _Declared]] = {}
        """The metric declarations from birth messages, by user and then by edge node or device.

        The inner key is the topic's levels without the message type. The least recently used entries come first.
        """
        self._bytes_by_user: Counter[str] = Counter()  # the bytes of declarations per user
        self.size_bytes = 0
        self.changes: dict[tuple[str, tuple[str, ...]], _Declared | None] | None = None
        """The declarations that have yet to be saved, with None for evicted ones. None until `restore` is called."""
        self.time_us: Callable[[], int] | None = None
        """The wall clock, if other processes read births too. It orders them."""

    def restore(self, records: Iterable[bytes]) -> None:
        """Load the records that were saved before a restart, and track changes from now on."""
        self.changes = {}
        for record in records:
            self._store(*msgspec.msgpack.decode(record, type=SavedBirth))

    def take_changes(self) -> list[tuple[bytes, bytes]]:
        """Return the key and the record of each changed declaration. An empty record means that it is deleted."""
        changes, self.changes = self.changes or {}, {}
        encode = msgspec.msgpack.encode
        return [(sha256(encode(key)).digest(), encode((*key, one)) if one else b"") for key, one in changes.items()]

    def records(self) -> list[bytes]:
        """Return all declarations in the form that `restore` takes."""
        encode = msgspec.msgpack.encode
        return [encode((user, key, one)) for user, own in self._declared.items() for key, one in own.items()]

    def adopt(self, records: Iterable[bytes]) -> None:
        """Add those records of another process that are newer than the known ones, as changes."""
        for record in records:
            user, key, declared = msgspec.msgpack.decode(record, type=SavedBirth)
            known = self._declared.get(user, {}).get(key)
            if known is None or known.version < declared.version:
                self._store_as_change(user, key, declared)

    def declared_for(self, user: str | None, topics: Iterable[str]) -> dict[str, _Declared]:
        """Return the declarations with which a user's messages on these topics are decoded."""
        if user is None or not (own := self._declared.get(user)):
            return {}
        return {topic: own[key] for topic in topics if (key := _device_key(topic)) in own}

    def declare(self, user: str, topic: str, declared: _Declared) -> None:
        """Adopt declarations from another process."""
        self._store_as_change(user, _device_key(topic), declared)

    def _store_as_change(self, user: str, key: tuple[str, ...], declared: _Declared) -> None:
        if self.changes is not None and declared != self._pop_declared(user, key):
            self.changes[user, key] = declared
        self._store(user, key, declared)

    def readings(self, topic: str, payload: bytes, user: str | None, *, splits: bool) -> DecodedReadings:
        """Like `decode`, but only with measured values: a command's are named `command.NAME`, and bad ones are null."""
        batch = self.decode(topic, payload, user, splits=splits, checks_quality=True)
        if "CMD" in topic and _message_type(_levels(topic)[1]) in ("NCMD", "DCMD"):
            for one in batch.readings:
                one.values[:] = [(f"command.{name}", value) for name, value in one.values]
        return batch

    def decode(
        self, topic: str, payload: bytes, user: str | None, *, splits: bool = False, checks_quality: bool = False
    ) -> DecodedReadings:
        """Decode a Sparkplug B payload into a batch of readings, oldest first.

        Metrics with an unknown alias are counted in `skipped`.

        Args:
            user: Whose declarations to use and update. None uses and stores none.
            splits: Whether the current metrics of a data message form a reading for each time, instead of one.
            checks_quality: Whether a value that is not good becomes null. Its name stays, for the privacy rules.

        Raises:
            UndecodableError: The payload is not Sparkplug B, or is too large.
        """
        check_size(payload, PAYLOAD_BYTES)
        try:
            message = payload_class().FromString(payload)
        except _decode_error() as error:
            raise UndecodableError("is not valid Sparkplug B") from error
        metrics: list[tuple[str, Any]] = []
        _flatten_metrics(message.metrics, "", metrics)
        prefix, levels = _levels(topic)
        key, message_type = _key_of(prefix, levels), _message_type(levels)
        is_birth = message_type in ("NBIRTH", "DBIRTH")
        previous = self._pop_declared(user, key)  # `_store` puts them back as the most recently used
        declared = self._versioned(_declarations(metrics, len(topic)), previous) if is_birth else previous
        if user is not None and declared is not None:
            if self.changes is not None and declared is not previous:
                self.changes[user, key] = declared
            self._store(user, key, declared)
        names, types, _ = declared or _UNDECLARED

        source: Pairs = list(zip(("group", "node", "device"), key[1:], strict=False)) if len(levels) > 3 else []
        sent_ms = message.timestamp or max((metric.timestamp for _, metric in metrics), default=0)
        named: list[tuple[str, Any, Any]] = []  # (name, metric, decoded value)
        skipped, left_out = 0, [("body", "binary or compressed")] * bool(message.body)
        reserved = {"time", *dict(source)} if sent_ms else dict(source).keys()
        for sent_name, metric in metrics:
            if not (name := sent_name or (names.get(metric.alias) if metric.HasField("alias") else "")):
                skipped += 1
                continue
            if metric.HasField("template_value"):
                if metric.template_value.HasField("parameters"):
                    left_out.append((name, "a template whose parameters are not decoded"))
                if not sent_name:  # the members of an instance that is identified by its alias
                    members: list[tuple[str, Any]] = []
                    _flatten_metrics(_members(metric), f"{name}.", members)
                    check_count(len(metrics) + len(members), METRICS_MAX)
                    metrics += members  # this loop visits them too
            elif checks_quality and metric.HasField("properties") and not _is_good(quality := _quality(metric)):
                left_out.append((name, f"of bad quality ({quality}), and reads as null"))
                named.append((name, metric, None))
            else:
                if name in reserved:
                    left_out.append((name, "under a name that is taken or reserved"))
                value = _value(metric, metric.datatype or types.get(name, 0))
                named.insert(0 if name == BIRTH_NUMBER and is_birth else len(named), (name, metric, value))  # never cut
        labels = (("message_type", message_type),) if source else ()
        readings = _readings(named, source, labels, sent_ms, is_birth, splits)
        return DecodedReadings(readings, skipped, left_out=tuple(left_out))

    def _versioned(self, declared: _Declared, previous: _Declared | None) -> _Declared:
        """Return a birth's declarations with a new version, or `previous` if they change nothing anywhere."""
        version = 0 if previous is None else previous.version
        if self.time_us is not None:  # even an unchanged birth, because another process may have read a different one
            version = max(version, self.time_us())
        elif previous is not None and declared.with_version(version) == previous.with_version(version):
            return previous
        return declared.with_version(version + 1)

    def _pop_declared(self, user: str | None, key: tuple[str, ...]) -> _Declared | None:
        if user is None or (declared := self._declared.get(user, {}).pop(key, None)) is None:
            return None
        self._bytes_by_user[user] -= declared.size_bytes
        self.size_bytes -= declared.size_bytes
        if not self._declared[user]:
            del self._declared[user], self._bytes_by_user[user]
        return declared

    def _store(self, user: str, key: tuple[str, ...], declared: _Declared) -> None:
        self._pop_declared(user, key)
        self._declared.setdefault(user, {})[key] = declared
        self._bytes_by_user[user] += declared.size_bytes
        self.size_bytes += declared.size_bytes
        while self.size_bytes > DECLARED_BYTES:
            largest = max(self._bytes_by_user, key=self._bytes_by_user.__getitem__)
            self._pop_declared(largest, oldest := next(iter(self._declared[largest])))
            if self.changes is not None:
                self.changes[largest, oldest] = None


def in_parts(batch: DecodedReadings, attributes_max: int) -> DecodedReadings:
    """Divide each reading with more metrics than a publication can have. All parts have its time and its source."""
    parts = []
    for one in batch.readings:
        # A part leaves space for the attributes that payload rules, roles and gateways add.
        fits = len(one.values) + _OTHER_ATTRIBUTES <= attributes_max
        size = len(one.values) if fits else max(attributes_max * 7 // 8 - _OTHER_ATTRIBUTES, 1)
        parts += [one._replace(values=one.values[at : at + size]) for at in range(0, len(one.values), size)]
    return batch._replace(readings=parts)


def _device_key(topic: str) -> tuple[str, ...]:
    """Identify the edge node or device of a topic, by all its levels except the message type."""
    return _key_of(*_levels(topic))


def _key_of(prefix: str, levels: list[str]) -> tuple[str, ...]:
    return prefix + levels[0], *levels[1:2], *levels[3:]


def _readings(
    named: list[tuple[str, Any, Any]],
    source: Pairs,
    labels: tuple[tuple[str, Any], ...],
    sent_ms: int,
    is_birth: bool,
    splits: bool,
) -> list[Measured]:
    """Group Sparkplug metrics into readings by the time of their capture, with the current reading last.

    `named` holds (name, metric, value) triples. All readings have the `source` and the `labels`. A value is past if it
    is marked as historical, or if the payload has a later value for the same name.
    """
    captured = [(name, value, metric.timestamp or sent_ms, not metric.is_historical) for name, metric, value in named]
    latest_ms: dict[str, int] = {}
    for name, _, at_ms, is_live in captured:
        if is_live and at_ms >= latest_ms.get(name, 0):
            latest_ms[name] = at_ms
    # A birth states what holds when it is sent, however long ago each value last changed.
    current_ms = sent_ms if is_birth else max(latest_ms.values(), default=sent_ms)
    earliest_current_ms = current_ms - _SIMULTANEOUS_MS if splits and not is_birth else 0
    may_repeat = splits and len(latest_ms) < len(captured)
    # The key is (is_current, time, is_live, repetition).
    groups: defaultdict[tuple[bool, int, bool, int], Pairs] = defaultdict(list)
    repeats: dict[tuple[str, int, bool], int] = {}
    repetition = 0
    for name, value, at_ms, is_live in captured:
        is_current = is_live and at_ms == latest_ms[name] and at_ms >= earliest_current_ms
        at_ms = current_ms if is_current else at_ms
        if may_repeat:  # in a split message, a repeated name starts another reading
            repetition = repeats[name, at_ms, is_live] = repeats.get((name, at_ms, is_live), 0) + 1
        groups[is_current, at_ms, is_live, repetition].append((name, value))
    return [
        Measured(values, source, at_ms / 1000 or None, labels=(*labels, ("historical", not is_live)), is_live=is_live)
        for (_, at_ms, is_live, _), values in sorted(groups.items())
    ]


def _flatten_metrics(metrics: Any, prefix: str, found: list[tuple[str, Any]]) -> None:
    """Append each metric with its name, or "" if it has none. A template's members get the name `instance.member`."""
    check_count(len(found) + len(metrics), METRICS_MAX)
    for metric in metrics:
        name = (prefix + metric.name.decode(errors="replace"))[: _NAME_CHARACTERS + 1] if metric.name else ""
        if not metric.HasField("template_value"):
            found.append((name, metric))
        elif not metric.template_value.is_definition:
            found.append((name, metric))
            if name:
                _flatten_metrics(_members(metric), f"{name}.", found)


def _members(instance: Any) -> Any:
    """Return the members of a template instance, after giving them what the instance says about its value."""
    is_bad = not _is_good(code := _quality(instance))
    for member in (members := instance.template_value.metrics):
        member.is_historical |= instance.is_historical
        member.is_null |= instance.is_null
        member.timestamp = member.timestamp or instance.timestamp
        if is_bad:  # only the code, because a copy of all properties for each member would take quadratic time
            member.ClearField("properties")
            member.properties.keys.append(b"Quality")
            member.properties.values.add(long_value=code)
    return members


def _declarations(metrics: list[tuple[str, Any]], topic_bytes: int) -> _Declared:
    names = {metric.alias: name for name, metric in metrics if name and metric.HasField("alias")}
    types = {name: metric.datatype for name, metric in metrics if name}
    return _Declared(names, types, topic_bytes + 4 * _ENTRY_BYTES + sum(_ENTRY_BYTES + len(one) for one, _ in metrics))


def _is_good(quality: object) -> bool:
    return isinstance(quality, int | float) and quality != _STALE and quality >= 0 and quality % 256 >= _GOOD


def _quality(metric: Any) -> int:
    pairs = zip(metric.properties.keys, metric.properties.values, strict=False)
    codes = (code for key, value in pairs if key == b"Quality" for _, code in value.ListFields())
    return next(codes, _GOOD)


def _value(metric: Any, datatype: int) -> Any:
    if metric.is_null:
        return None
    for field, value in metric.ListFields():
        match field.name:
            case "int_value" | "long_value":
                if bits := _SIGNED_BITS.get(datatype):
                    return (value + (half := 1 << bits - 1)) % (1 << bits) - half
                if not datatype and value >= (2**31 if field.name == "int_value" else 2**63):
                    return BROKEN  # probably negative, but only the birth message says so
                return value / 1000 if datatype == _DATE_TIME else value
            case "float_value":
                return _shortest_float(value)
            case "double_value" | "boolean_value":
                return value
            case "string_value":
                return value.decode(errors="replace")
            case "bytes_value" if datatype in _ARRAY_CODES:
                return _array(value, _ARRAY_CODES[datatype])
    return BROKEN


def _array(data: bytes, code: str) -> list[float]:
    count = len(data) // struct.calcsize(f"<{code}")
    return _shortest_floats(data, count) if code == "f" else list(struct.unpack_from(f"<{count}{code}", data))


def _shortest_floats(data: bytes, count: int) -> list[float]:
    """Like `_shortest_float` for a whole array, which would take a second for each MiB with that function."""
    import numpy as np  # slow to import

    exact = np.frombuffer(data, "<f4", count)
    with np.errstate(all="ignore"):  # 0, NaN and the infinities get no candidate that equals them
        values = exact.astype(float)
        leading = np.floor(np.log10(np.abs(values)))
        shortest = values.copy()
        for digits in (8, 7, 6):
            # Only positive powers of ten are exact, so large values are divided by one.
            power, is_small = 10.0 ** np.abs(digits - 1 - leading), leading < digits
            rounded = np.where(is_small, np.rint(values * power) / power, np.rint(values / power) * power)
            np.copyto(shortest, rounded, where=rounded.astype("f4") == exact)
    return list(shortest.tolist())


def _shortest_float(value: float) -> float:
    """Return the decimal that a 32-bit float stands for, so that `t == 20.1` matches 20.100000381469727."""
    exact = _pack_float(value)
    for digits in (".6g", ".7g", ".8g"):
        if abs(candidate := float(format(value, digits))) < 3.4e38 and _pack_float(candidate) == exact:
            return candidate
    return value
