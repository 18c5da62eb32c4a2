"""Enforce a role's `publish` filter and forced attribute values (`set`) on publications.

They apply to every part of a publication that subscribers see:

    reserved names    are refused or removed for every role (`wire/reserved.py`).
    attributes        `set` overwrites the client's values, then the filter is evaluated. The map is re-encoded, so
                      that a duplicate key cannot preserve an overwritten value.
    JSON payloads     receive the values of `set` and keep their structure (`payload_binding.py`).
    other payloads    stay unchanged, and the values of `set` are added as user properties. A different value for
                      the same name, in any format that the broker decodes, is a violation.
    user properties   are removed if `set` has the same name.
    the filter        must also match every other value that the payload or a user property has for its attributes.
    the topic         must agree with the role's attributes if a payload rule extracts them from topic levels.
    the replacing key must be one of the user's topics, or is made private to the user, if the role restricts topics.

If a role sets nothing and tests only the topic, no payload or property can matter, so each topic is decided once.

A publication that violates the role and cannot be rewritten is refused. That is also so for a split message with one
such reading. To *bind* a message is to enforce the role on its payload and properties as well as on its attributes.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import cache
from itertools import chain, product
from math import prod
from typing import Any, Final

import msgspec

from cluster.errors import NotPermittedError
from cluster.helpers import fast_paths
from cluster.language.holds import conjunction_holds, normal_matches
from cluster.language.inputs import atom_inputs
from cluster.language.mixed import MIXED, mixed_names, mixed_text
from cluster.language.normal import GeoAtom, NormalForm
from cluster.mqtt.publishing import DIGEST_PREFIX, retained_key
from cluster.mqtt.rule_results import property_text
from cluster.mqtt.topics import is_topic
from cluster.payloads.decoded import CUT, UndecodableError
from cluster.payloads.flattening import drop_excess, encoded_bytes
from cluster.payloads.garbage import without_collections
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import AUTO, TopicMeaning
from cluster.payloads.sparkplug import is_sparkplug_topic
from cluster.payloads.text import short_text
from cluster.users.payload_binding import Stated, add_stated, stated_values, with_values
from cluster.users.template import EVERYWHERE
from cluster.wire.content import CONTENT, Content, content_attributes, take_content
from cluster.wire.reserved import CARRIED, INTERNAL, REMOVED
from cluster.wire.results import HIDDEN
from cluster.wire.split import PART, is_reading_payload, is_split, reading_payload, readings_in, split_message

MALFORMED: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
READINGS_MAX: Final = 256
"""Maximum number of value combinations that are checked against a role's publish filter.

Combinations arise when a message has several values for an attribute.
"""
ALLOWED_TOPICS_MAX: Final = 32
"""Maximum number of allowed topics that are cached for one user."""
ALLOWED_TOPIC_CHARACTERS: Final = 256  # a longer topic is not remembered

_COPIES_OF_SET: Final = 8
"""Bounds the size that a role's `set` adds to a reading, as attributes, JSON and user properties with their quotes."""
_NO_TOPICS: Final[frozenset[str]] = frozenset()
_TOPIC: Final = "topic"
_FORWARDED: Final = ("origin.", "edge.")
"""The prefixes of the attributes that links and edges add, and that the payload therefore lacks."""
_SCALARS: Final = (bool, int, float, str, type(None))

_encode = msgspec.msgpack.Encoder().encode
decode_values = msgspec.msgpack.Decoder(dict[str, bool | int | float | str | None]).decode
_decode_raw = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode


@cache
def _reserved_without(set_by_role: frozenset[str]) -> frozenset[str]:
    """Return the reserved names for a role without `carry`. Its users share the set."""
    return INTERNAL | (CARRIED - set_by_role)


class PublishingRights:
    """Enforces the publishing side of a user's permission."""

    __slots__ = (
        *("_appended", "_carries", "_form", "_packed", "_set", "_tested", "_text"),
        *("_topic", "_topic_form", "_user", "_written", "allowed_topics", "is_unrestricted", "reserved"),
    )

    def __init__(self, user: str, form: NormalForm, text: str, values: Mapping[str, Any], *, carries: bool) -> None:
        """Prepare the checks for one user.

        `form` and `text` are the role's publish filter, and `values` the attributes that it forces on publications.
        `carries` is the role's setting `carry`.
        """
        self._user = user
        self._carries = carries
        self._form = form
        self._text = text
        self._set = values
        self.is_unrestricted = form == EVERYWHERE and not values
        self.reserved = INTERNAL if carries else _reserved_without(CARRIED.intersection(values))
        self._packed = {name: msgspec.Raw(_encode(value)) for name, value in values.items()}  # `set`, encoded
        self._appended = b"".join(_encode(name) + _encode(value) for name, value in values.items())
        # The topic is not part of the payload, so it is not written there.
        self._written = {name: value for name, value in values.items() if name != _TOPIC}
        self._tested = sorted(atom_inputs(*chain(*form)) - values.keys() - {_TOPIC})  # the filter's other names
        self._topic = values[_TOPIC] if is_topic(values.get(_TOPIC)) else None  # the topic that the role forces
        self._topic_form: NormalForm | None = None  # the filter reduced to its tests of the topic, on first use
        self.allowed_topics = _NO_TOPICS
        """Some topics for which `allows_topic` is true. They stay valid, because a changed role is a new object."""

    def allows_topic(self, topic: str) -> bool:
        """Return whether the role allows every message on this topic unchanged, whatever its payload."""
        if topic in self.allowed_topics:
            return True
        if self._set or self._tested or not normal_matches(self._form, {_TOPIC: topic}):
            return False
        if len(topic) <= ALLOWED_TOPIC_CHARACTERS:
            kept = self.allowed_topics if len(self.allowed_topics) < ALLOWED_TOPICS_MAX else _NO_TOPICS
            self.allowed_topics = kept | {topic}
        return True

    def published(self, publication: bytes, payloads: PayloadReader, *, is_mqtt: bool) -> bytes:
        """Authorise and rewrite a publication; see `Permission.published`."""
        if not self._form:
            raise NotPermittedError("permission: this user publishes nothing")
        try:
            values = decode_values(publication)
        except MALFORMED as error:
            raise NotPermittedError(f"malformed: {error}") from error
        if is_mqtt and is_split(publication):
            return self._bound_split(values, payloads)
        # The map is encoded again only if a name must go or may be repeated. If the role sets values, the steps below
        # deal with repeated names.
        if not self.reserved.isdisjoint(values):
            self._remove_reserved(values, payloads)
            publication = _encode({name: one for name, one in _decode_raw(publication).items() if name in values})
        elif not self._packed and not _has_count(publication, len(values)):  # it may have a name twice
            publication = _encode(_decode_raw(publication))
        if self.is_unrestricted:
            return publication
        if fast_paths.ENABLED and type(topic := values.get(_TOPIC)) is str and self.allows_topic(topic):
            # The broker derives an MQTT message's hidden attributes itself. Those of other clients are checked below.
            is_final = len(values) <= payloads.attributes_max if is_mqtt else HIDDEN not in "".join(values)
            if is_final:
                return publication  # the topic decides
        has_content = CONTENT in values
        # The attributes of an MQTT message were derived from its payload by a broker: this one, or that of a role with
        # `carry`. Any other client supplies the attributes and the payload separately.
        is_derived = is_mqtt or self._carries
        content = take_content(values) if is_derived or (has_content and is_topic(values.get(_TOPIC))) else None
        # An uplink or the HTTP API sends a split message's readings singly, and their rule cannot read them again.
        is_reading = (
            content is not None
            and not is_mqtt
            and self._is_reading(content.payload, values, payloads.meaning(str(values.get(_TOPIC, ""))))
        )
        if content is not None and not is_derived and not is_reading:  # the attributes could contradict the payload
            [values] = self._read_again(str(values[_TOPIC]), content, payloads, [values])
        # `take_content` also removes a malformed content from `values`, although it is still in the publication.
        names = _decode_raw(publication) if has_content and content is None else values
        if not is_mqtt and HIDDEN in "".join(names) and any(name.startswith(HIDDEN) for name in names):
            raise NotPermittedError("permission: names that begin with a null character are reserved for the broker")
        if content is not None:
            content, [values] = self._bound(content, [values], payloads, reads_again=not is_reading)
            return _encode(content_attributes(content, payloads.string_bytes) | values)
        # There is no payload to bind, so the role applies to the attributes alone.
        count = len(values) + len(self._set)
        is_small = publication[0] == 0x80 + len(values) and count < 16  # the header is one byte, and no name repeats
        values |= self._set
        self._check(values)
        if _TOPIC in values:
            self._check_topic(values, payloads)
        if not self._packed:
            return publication
        if fast_paths.ENABLED and is_small and len(values) == count:  # nothing is overwritten, and appending is faster
            return b"%c%b%b" % (0x80 + count, publication[1:], self._appended)
        return _encode(_decode_raw(publication) | self._packed)

    def _is_reading(self, payload: bytes, values: Mapping[str, Any], meaning: TopicMeaning) -> bool:
        """Return whether a payload is the JSON of one split reading, which its topic's rule would misread."""
        if meaning.root or meaning.format not in (AUTO, "json", "none"):
            # A gateway may split a topic that this cluster does not.
            return (meaning.split or self._carries) and is_reading_payload(payload, values)
        if not meaning.split or meaning.mapping is None or meaning.mapping.position is None:
            return False
        # The rule would scale a position twice. A device's own JSON lacks the attributes that the rule has added.
        own = {name: value for name, value in values.items() if not name.startswith(_FORWARDED)}
        return payload == reading_payload(own)

    def _remove_reserved(self, values: dict[str, Any], payloads: PayloadReader) -> None:
        """Remove the reserved attributes and record their loss, or raise NotPermittedError if that is not allowed."""
        for name in sorted(self.reserved.intersection(values), key=lambda one: (one in REMOVED, one)):
            owner = "a role with `carry: true`" if name in CARRIED else "the cluster"
            if name not in REMOVED:
                raise NotPermittedError(f"permission: only {owner} publishes {name.lstrip(HIDDEN)}")
            del values[name]
            skip = name, f"reserved for {owner}"
            payloads.losses.record_skipped(str(values.get(_TOPIC, "")), self._user, 1, [skip])

    def _check(self, values: Mapping[str, Any]) -> None:
        if self._form != EVERYWHERE and not normal_matches(self._form, values):
            raise NotPermittedError(f"permission: this user publishes only {self._text}")

    def check_alternatives(self, values: Mapping[str, Any], alternatives: Iterable[Mapping[str, Any]]) -> None:
        for other in alternatives:
            if differing := [name for name, value in self._written.items() if other.get(name, value) != value]:
                raise NotPermittedError(f"permission: the message has another {differing[0]}, which cannot be replaced")
            if tested := {name: other[name] for name in self._tested if name in other}:
                self._check({**values, **tested})

    def _bound_split(self, attributes: dict[str, Any], payloads: PayloadReader) -> bytes:
        readings, content = list(map(dict, readings_in(attributes))), take_content(attributes)
        assert content is not None, "a split message without a content"
        for values in readings:
            self._remove_reserved(values, payloads)
        is_divided = PART in attributes
        if not self.is_unrestricted:
            content, readings = (self._bound_parts if is_divided else self._bound)(content, readings, payloads)
        topic = str(readings[0][_TOPIC])
        # The message was split because its readings fit. What the role adds to each must not get it refused.
        limit = payloads.space_bytes(topic, b"") + _COPIES_OF_SET * len(readings) * len(self._appended)
        message = split_message(content, topic, readings, payloads.string_bytes, limit, is_divided=is_divided)
        if message is None:
            raise NotPermittedError("permission: the readings are too large with the values that the role sets")
        return message

    def _bound_parts(
        self, content: Content, parts: list[dict[str, Any]], payloads: PayloadReader
    ) -> tuple[Content, list[dict[str, Any]]]:
        """Enforce the role on a divided message as a whole, because a part lacks most of what the filter may test."""
        first, *further = parts
        own = [{name: value for name, value in one.items() if name not in first} for one in further]
        elsewhere = {name: value for one in own for name, value in one.items() if name not in self._set}
        tested = {name: elsewhere[name] for name in self._tested if name in elsewhere}
        content, [bound] = self._bound(content, [first | tested], payloads)
        bound = {name: value for name, value in bound.items() if name not in elsewhere}
        # What the parts have in common is taken from the bound one, because the role may have changed or removed it.
        shared = {name: value for name, value in bound.items() if name in further[0] or name not in first}
        return content, [bound, *({**one, **shared, **self._set} for one in own)]

    def _bound(
        self, content: Content, readings: list[dict[str, Any]], payloads: PayloadReader, *, reads_again: bool = True
    ) -> tuple[Content, list[dict[str, Any]]]:
        """Enforce the publisher's role on an MQTT message, and return its resulting content and readings.

        `readings` holds the original attributes of each reading. There is one, unless the message is split.
        """
        values = readings[-1]
        topic = str(values.get(_TOPIC, ""))
        meaning = payloads.meaning(topic)
        topics = (
            {topic: meaning} if self._topic is None else {self._topic: payloads.meaning(self._topic), topic: meaning}
        )
        stated = self._stated(content.payload, topics, values, payloads)
        if self._written:
            is_contradicted = bool(self._contradicted(stated, _same))
            content = self._with_set(content, topics, is_contradicted)
            if reads_again and (is_contradicted or not meaning.is_plain):
                added = {name: one for name, one in values.items() if self._carries and name.startswith(_FORWARDED)}
                readings = [one | added for one in self._read_again(topic, content, payloads, readings)]
                stated = self._stated(content.payload, topics, readings[-1], payloads)
            if differing := self._contradicted(stated, _same_as_text):
                raise NotPermittedError(f"permission: the message has another {differing[0]}, which cannot be replaced")
        capacity = payloads.attributes_max - len(content_attributes(content, payloads.string_bytes))
        for at, values in enumerate(readings):
            # This one stands for the broken lines. It has no values to test, and `stated` has those of the payload.
            is_broken = at == 0 and len(readings) > 1 and values.keys() == {CUT, _TOPIC, *meaning.attributes}
            values |= self._set
            if self._set and MIXED in values:  # the role gives every reading of a whole message the same value
                values[MIXED] = mixed_text(name for name in mixed_names(values) if name not in self._set)
            if (excess := len(values) - capacity) > 0:
                needed = {*self._set, *self._tested, *meaning.attributes, _TOPIC, MIXED}
                expendable = (name for name in reversed(values) if name not in needed)
                payloads.losses.skipped += drop_excess(values, expendable, excess)
            if not is_broken:
                self._check(values)
            self._check_topic(values, payloads)
        self._check_readings(values, _unread(stated, readings) if len(readings) > 1 else stated, content)
        return content, readings

    def _read_again(
        self, topic: str, content: Content, payloads: PayloadReader, earlier: list[dict[str, Any]]
    ) -> list[dict[str, Any]]:
        """Extract the attributes of a message's readings again after its payload was rewritten.

        The `earlier` attributes may be derived from values that the role's `set` has since replaced.
        """
        count = len(earlier)
        message = topic, content.payload, content.content_type, self._user, self._set, earlier
        readings = payloads.readings_again(*message)
        if len(readings) != count:
            if count > 1:  # the readings have their sequence numbers already
                raise NotPermittedError("permission: the values that the role sets change the number of readings")
            readings = [payloads.attributes_again(*message)]  # an SDK publication is never split
        for values in readings:
            self._remove_reserved(values, payloads)  # the client's attributes need not have shown them
        fits = count > 1 or encoded_bytes(readings[0]) <= payloads.space_bytes(topic, content.payload)
        return readings if fits else [{_TOPIC: topic}]

    @without_collections
    def _stated(
        self, payload: bytes, topics: Mapping[str, TopicMeaning], values: Mapping[str, Any], payloads: PayloadReader
    ) -> Stated:
        """Return every value that a message has for the attributes that the role sets or tests.

        Args:
            topics: The message's topic and the topic that the role sets, each with its payload rule.
            values: The message's attributes.
        """
        names = [*self._written, *self._tested]
        if not names:
            return {}
        meaning = topics[str(values.get(_TOPIC, ""))]
        mapping = meaning.mapping
        paths = (
            names if mapping is None else {*names, *(one for name in names for one in mapping.sources.get(name, ()))}
        )
        # If the role changes the topic, the payload may be read by the rule of either topic. Both readings count.
        roots = {one.root for one in topics.values()}
        formats = {one.format for one in topics.values()}
        stated = stated_values(payload, roots, paths, formats)
        for topic, one in topics.items():
            if one.format == "sparkplug" or is_sparkplug_topic(topic):
                add_stated(stated, self._sparkplug(topic, payload, payloads), roots, paths)
        if meaning.value in self._written and meaning.value in values and meaning.value not in meaning.attributes:
            stated.setdefault(meaning.value, [values[meaning.value]])  # a payload that is a single value
        if mapping is None:
            return stated
        # A name also stands for the first of its paths that has a value, unless the device table provides the name.
        levels = meaning.attributes if self._topic is None else {}
        row = payloads.devices.row(values) if payloads.devices is not None else {}
        mapped: Stated = {}
        for name in names:
            found = [mapping.converted(name, one, name) for one in stated.get(name, [])]
            for path in mapping.sources.get(name, ()):
                written = [levels[path]] if path in levels else stated.get(path, [])
                copied = [one for one in written if one is not None and one == one]  # neither null nor NaN
                if copied:
                    copied, source = ([row[name]], "") if name in row else (copied, path)
                    found += [mapping.converted(name, one, source) for one in copied]
                    break
            mapped[name] = found
        return mapped

    def _sparkplug(self, topic: str, payload: bytes, payloads: PayloadReader) -> Any:
        """Decode a Sparkplug B payload, or return None if the payload is text.

        Raises NotPermittedError if the payload is undecodable or has undeclared aliases, because it cannot be checked.
        """
        try:
            batch = payloads.sparkplug.decode(topic, payload, self._user)
        except UndecodableError as error:
            if payload.startswith(b"{") or short_text(payload):
                return None
            raise NotPermittedError(f"permission: the payload {error}, so it cannot be checked") from None
        if batch.skipped:
            raise NotPermittedError("permission: the payload has aliases that no birth message has declared")
        return batch

    def _contradicted(self, stated: Stated, same: Callable[[Any, Any], bool]) -> list[str]:
        """Return the names of the attributes whose value in the message differs from the one that the role requires."""
        written = self._written.items()
        return [name for name, value in written if not all(same(value, one) for one in stated.get(name, ()))]

    def _with_set(self, content: Content, topics: Mapping[str, TopicMeaning], is_contradicted: bool) -> Content:
        written, roots = self._written, {one.root for one in topics.values()}
        payload = with_values(content.payload, roots, written, is_contradicted=is_contradicted)
        properties = tuple(pair for pair in content.user_property if pair[0] not in written)
        if payload is None:
            payload = content.payload
            properties = (*((property_text(name), property_text(one)) for name, one in written.items()), *properties)
        return msgspec.structs.replace(content, payload=payload, user_property=properties)

    def _check_readings(self, values: dict[str, Any], stated: Stated, content: Content) -> None:
        """Check the role's publish filter against every combination of a message's values.

        This matters if a message has several values for one attribute. It is refused unless all combinations match.
        """
        choices: dict[str, list[Any]] = {}
        for name in self._tested:
            extracted = [values[name]] if name in values else []
            others = [one for one in stated.get(name, ()) if not (extracted and _same(extracted[0], one))]
            others += [
                text for key, text in content.user_property if key == name and text not in map(property_text, extracted)
            ]
            if others:
                # A filter treats all lists, objects and other non-attribute values alike.
                scalars = (one if type(one) in _SCALARS else () for one in others)
                choices[name] = extracted + [one for _, one in dict.fromkeys((type(one), one) for one in scalars)]
        if not choices:
            return
        if prod(map(len, choices.values())) > READINGS_MAX or not all(
            normal_matches(self._form, values | dict(zip(choices, reading, strict=True)))
            for reading in product(*choices.values())
        ):
            reason = f"this user publishes only {self._text}, and the message has other values for {', '.join(choices)}"
            raise NotPermittedError(f"permission: {reason}")

    def _check_topic(self, values: Mapping[str, Any], payloads: PayloadReader) -> None:
        topic = values.get(_TOPIC)
        if self._topic is None and type(topic) is str:
            for name, level in payloads.meaning(topic).attributes.items():
                if (name in self._set or name in self._tested) and level != property_text(values.get(name, level)):
                    raise NotPermittedError(f"permission: the topic has another {name} than the publication")

    def key(self, key: str, *, is_mqtt: bool) -> str:
        """Rewrite a retained message's key so it cannot replace others'; see `Permission.replacing_key`."""
        if self._topic is not None:
            own = retained_key(self._topic)
            if is_mqtt or key == own:
                return own
        elif is_mqtt or self._is_own_topic(key):
            return key
        # Topics cannot contain `#`, so this key is private. Using the topic would merge all the user's keys into one.
        return retained_key(f"#{self._user}/{key}") if key else ""

    def _is_own_topic(self, key: str) -> bool:
        if self._topic_form is None:
            self._topic_form = tuple(
                tuple(atom for atom in atoms if not isinstance(atom, GeoAtom) and _TOPIC in atom_inputs(atom))
                for atoms in self._form
            )
        if _TOPIC in self._set or () in self._topic_form or not self._topic_form:
            return True  # the role does not restrict topics
        if key.startswith((DIGEST_PREFIX, "#")):
            return False
        return any(conjunction_holds(atoms, {_TOPIC: key}) for atoms in self._topic_form)

    def may_replace(self, publication: bytes) -> bool:
        """Return whether the user could have published this retained message, and may therefore replace it."""
        if is_split(publication):
            return all(self.may_replace(_encode(one)) for one in readings_in(decode_values(publication)))
        try:
            written = _decode_raw(publication)
            own = all(bytes(written.get(name, b"")) == bytes(value) for name, value in self._packed.items())
            return own and normal_matches(self._form, decode_values(publication))
        except MALFORMED:
            return False


def _has_count(publication: bytes, count: int) -> bool:
    """Return whether a MessagePack map starts with the shortest header for this number of members."""
    if count < 16:
        return publication[0] == 0x80 | count  # fixmap
    return publication[0] == 0xDE and publication[1] << 8 | publication[2] == count  # map 16


def _unread(stated: Stated, readings: list[dict[str, Any]]) -> Stated:
    """Return the stated values that no reading has. The others are checked as they occur, not in every combination."""
    unread = {}
    for name, values in stated.items():
        read = {(type(one[name]), one[name]) for one in readings if name in one}
        unread[name] = [one for one in values if type(one) not in _SCALARS or (type(one), one) not in read]
    return unread


def _same(one: Any, other: Any) -> bool:
    return type(one) is type(other) and one == other  # compare types too, because 1 == True


def _same_as_text(one: Any, other: Any) -> bool:
    """Return whether two values are spelled alike. Topic levels and some formats cannot distinguish 28 from "28"."""
    if type(one) is type(other) or type(other) not in _SCALARS or str not in (type(one), type(other)):
        return _same(one, other)
    return str(one).lower() == str(other).lower() if bool in (type(one), type(other)) else str(one) == str(other)
