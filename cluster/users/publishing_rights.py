"""Enforce a role's fixed attributes (`set`) and `publish` filter on every part of a publication that subscribers see.

    attributes        `set` overwrites the client's values, then the filter is evaluated. The map is re-encoded, so
                      that a duplicate key cannot preserve an overwritten value.
    JSON payloads     receive the values of `set` and keep their structure (`payload_binding.py`).
    other payloads    stay unchanged, and the values of `set` are added as user properties.
    user properties   are removed if `set` has the same name.
    the filter        must also match every other value that the payload or a user property has for its attributes.
    the topic         must agree with the role's attributes if a payload rule extracts them from topic levels.
    the replacing key must be one of the user's topics, or is made private to the user, if the role restricts topics.

A publication that violates the role and cannot be rewritten is refused.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import product
from math import prod
from typing import Any, Final

import msgspec

from cluster.errors import NotPermittedError
from cluster.language.holds import conjunction_holds, normal_matches
from cluster.language.normal import GeoAtom, NormalForm
from cluster.mqtt.payloads import PayloadReader
from cluster.mqtt.publishing import DIGEST_PREFIX, retained_key
from cluster.mqtt.rule_results import property_text
from cluster.mqtt.topics import is_topic
from cluster.users.payload_binding import stated_values, with_values
from cluster.wire.content import Content, content_attributes, take_content
from cluster.wire.results import HIDDEN, SCOPE_ATTRIBUTE, SHARED_ATTRIBUTE

EVERYWHERE: Final[NormalForm] = ((),)
MALFORMED: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
READINGS_MAX: Final = 256
"""Maximum value combinations checked against the role's filter when a message has several values per attribute."""

_TOPIC: Final = "topic"

_encode = msgspec.msgpack.Encoder().encode
decode_values = msgspec.msgpack.Decoder(dict[str, bool | int | float | str | None]).decode
_decode_raw = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode


class PublishingRights:
    """Enforces the publishing side of a user's permission."""

    __slots__ = ("_form", "_packed", "_set", "_tested", "_text", "_topic", "_topic_form", "_user", "_written")

    def __init__(self, user: str, form: NormalForm, text: str, values: Mapping[str, Any]) -> None:
        """`form` and `text` are the role's publish filter, and `values` the attributes it forces on publications."""
        self._user = user
        self._form = form
        self._text = text
        self._set = values
        self._packed = {name: msgspec.Raw(_encode(value)) for name, value in values.items()}
        # The topic is not part of the payload, so it is not written there.
        self._written = {name: value for name, value in values.items() if name != _TOPIC}
        self._tested = sorted(_attributes_of(form) - values.keys() - {_TOPIC})
        self._topic = values[_TOPIC] if is_topic(values.get(_TOPIC)) else None
        self._topic_form = tuple(
            tuple(atom for atom in atoms if not isinstance(atom, GeoAtom) and atom.attribute == _TOPIC)
            for atoms in form
        )

    def published(self, publication: bytes, payloads: PayloadReader, *, is_mqtt: bool) -> bytes:
        """Authorise and rewrite a publication; see `Permission.published`."""
        if not self._form:
            raise NotPermittedError("permission: this user publishes nothing")
        try:
            own, values = _decode_raw(publication), decode_values(publication)
        except MALFORMED as error:
            raise NotPermittedError(f"malformed: {error}") from error
        if SCOPE_ATTRIBUTE in own or SHARED_ATTRIBUTE in own:
            raise NotPermittedError(f"permission: {SCOPE_ATTRIBUTE} and the like are written by conditions alone")
        if not is_mqtt and HIDDEN in "".join(own) and any(name.startswith(HIDDEN) for name in own):
            raise NotPermittedError("permission: names that begin with a null character are reserved for the broker")
        content = take_content(values) if is_mqtt else None
        carried: dict[str, str] = {}
        if content is None:
            values |= self._set
            self._check(values)
        else:
            carried = self._bind(content, values, payloads)
        self._check_topic(values, payloads)
        attributes = own | self._packed
        return _encode(attributes if content is None else carried | {name: attributes[name] for name in values})

    def _check(self, values: Mapping[str, Any]) -> None:
        if self._form != EVERYWHERE and not normal_matches(self._form, values):
            raise NotPermittedError(f"permission: this user publishes only {self._text}")

    def _bind(self, content: Content, values: dict[str, Any], payloads: PayloadReader) -> dict[str, str]:
        """Apply the role to an MQTT message. Update its attributes (`values`), and return the re-encoded payload."""
        meaning = payloads.meaning(str(values.get(_TOPIC, "")))
        roots = {meaning.root, payloads.meaning(self._topic).root if self._topic else meaning.root}
        names = [*self._written, *self._tested]
        stated = stated_values(content.payload, roots, names) if names else {}
        if self._written:
            if meaning.value in values and meaning.value not in meaning.attributes:
                stated.setdefault(meaning.value, [values[meaning.value]])  # a payload that is a single value
            content = self._with_set(content, roots, stated)
            objects = tuple(f"{name}." for name in self._written if tuple in map(type, stated.get(name, ())))
            for name in [name for name in values if name.startswith(objects)] if objects else ():
                del values[name]  # it belonged to a nested object that `set` has replaced
        values |= self._set
        carried = content_attributes(content, payloads.string_bytes)
        excess = len(carried) + len(values) - payloads.attributes_max
        if excess > 0:
            needed = {*self._set, *self._tested, *meaning.attributes, _TOPIC}
            for name in [name for name in values if name not in needed][-excess:]:
                del values[name]
                payloads.left_out += 1
        self._check(values)
        self._check_readings(values, stated, content)
        return carried

    def _with_set(self, content: Content, roots: set[tuple[str, ...]], stated: dict[str, list[Any]]) -> Content:
        written = self._written
        false = [name for name, value in written.items() if not all(_same(value, one) for one in stated.get(name, ()))]
        payload = with_values(content.payload, roots, written, is_contradicted=bool(false))
        properties = tuple(pair for pair in content.user_property if pair[0] not in written)
        if payload is None:
            if false:
                raise NotPermittedError(f"permission: the payload has another {false[0]}, and is not a JSON object")
            payload = content.payload
            properties = (*((property_text(name), property_text(one)) for name, one in written.items()), *properties)
        return msgspec.structs.replace(content, payload=payload, user_property=properties)

    def _check_readings(self, values: dict[str, Any], stated: dict[str, list[Any]], content: Content) -> None:
        """If a message has several values for an attribute, refuse it unless the role allows every combination."""
        choices: dict[str, list[Any]] = {}
        for name in self._tested:
            own = [values[name]] if name in values else []
            others = [one for one in stated.get(name, ()) if not (own and _same(own[0], one))]
            others += [
                text for key, text in content.user_property if key == name and text not in map(property_text, own)
            ]
            if others:
                choices[name] = own + others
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
        """Rewrite a retained publication's key so it cannot replace others'; see `Permission.replacing_key`."""
        if self._topic is not None:
            own = retained_key(self._topic)
            if is_mqtt or key == own:
                return own
        elif is_mqtt or self._is_own_topic(key):
            return key
        # Topics cannot contain `#`, so this key is private. Using the topic would merge all the user's keys into one.
        return retained_key(f"#{self._user}/{key}") if key else ""

    def _is_own_topic(self, key: str) -> bool:
        if _TOPIC in self._set or () in self._topic_form or not self._topic_form:
            return True  # the role does not restrict topics
        if key.startswith((DIGEST_PREFIX, "#")):
            return False
        return any(conjunction_holds(atoms, {_TOPIC: key}) for atoms in self._topic_form)

    def may_replace(self, publication: bytes) -> bool:
        """Return whether the user could have published this retained publication, and may therefore replace it."""
        try:
            written = _decode_raw(publication)
            own = all(bytes(written.get(name, b"")) == bytes(value) for name, value in self._packed.items())
            return own and normal_matches(self._form, decode_values(publication))
        except MALFORMED:
            return False


def _same(one: Any, other: Any) -> bool:
    return type(one) is type(other) and one == other  # compare types too, because 1 == True


def _attributes_of(form: NormalForm) -> set[str]:
    atoms = [atom for conjunction in form for atom in conjunction]
    return {
        name
        for one in atoms
        for name in ((one.latitude, one.longitude) if isinstance(one, GeoAtom) else (one.attribute,))
    }
