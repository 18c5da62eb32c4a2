"""Convert a reading between the forms in which it arrives, waits and leaves.

The outbox stores a reading raw. Its outgoing form is derived again whenever it is sent, so the privacy rules in force
at that moment apply:

    privacy rules -> remaining expiry -> topic prefix -> stamp
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import msgspec

from cluster.language.covering import names_of
from cluster.language.inputs import without_terms
from cluster.language.normal import AnyAtom, Conjunction, NormalForm, OneOf, Pattern
from cluster.mqtt.publishing import retained_key
from cluster.payloads.flattening import drop_excess
from cluster.payloads.reading_time import EDGE_TIME
from cluster.uplink.ends import Arrival
from cluster.uplink.reading import Leaves, PrivacyRules, Reading, Withheld
from cluster.wire.content import content_attributes, take_content
from cluster.wire.frames import UNTIL_UNPUBLISHED
from cluster.wire.reserved import RECORD_ATTRIBUTES
from cluster.wire.results import FROM_DEVICE, PUBLISHER_PREFIX, RESULT_SIGNS, is_forwarded_result
from cluster.wire.retention import REMOVALS, WITHDRAWALS, WITHDRAWN_BY, retention_of, take_removal
from cluster.wire.split import is_further_part

TOPIC = "topic"
STAMPED = ("edge.", "origin.")
"""The prefixes of the attribute names that an uplink may add."""
NOTICE = "notice"
"""The label of a withdrawal that is no MQTT message. It is applied upstream, but is not a reading to send or count."""
KEYLESS = "keyless"
"""The label of a withdrawal that cannot be applied upstream, because the retained message has no key."""

_decode = msgspec.msgpack.Decoder(dict[str, Any]).decode
_encode = msgspec.msgpack.Encoder().encode


def gateway_stamp(reading: Reading) -> None:
    """Add when and from whom the gateway accepted a reading. The values of a gateway further down stay."""
    attributes = reading.attributes
    if EDGE_TIME not in attributes:
        attributes[EDGE_TIME] = reading.time_us // 1000 / 1000
        if reading.time_error_s:
            attributes["edge.time_error"] = reading.time_error_s
    if reading.publisher:
        attributes.setdefault("edge.publisher", reading.publisher)


def _keep_attested(result: Reading) -> None:
    """Let the destination recognise a condition's result.

    Privacy rules may have removed the stamps of a gateway further down. A result also repeats its reading, whose stamps
    name a device.
    """
    attributes = result.attributes
    attributes.pop(FROM_DEVICE, None)
    attributes.setdefault(EDGE_TIME, result.time_us // 1000 / 1000)
    if not is_forwarded_result(attributes):  # the stamp names a device, or that gateway as if it were one
        del attributes["edge.publisher"]


@dataclass(frozen=True, slots=True)
class Route:
    """What an uplink does to the readings on their way, apart from applying the privacy rules."""

    prefix: str = ""
    """Text to put before topics, response topics and keys."""
    removed_prefix: str = ""
    """Text to remove first from those that begin with it."""
    select: Callable[[Reading], Reading | None] | None = None
    """Converts each reading before it is stored. None as the result skips the reading."""
    stamp: Callable[[Reading], None] | None = None
    """Adds attributes with the prefixes in STAMPED, after the privacy rules."""
    corrects_clock: bool = False
    """Whether the source runs on this machine, whose clock may be wrong, so the destination's clock counts."""
    expires_s: float | None = None
    """The age at which a reading that is not retained is dropped."""

    def incoming(self, arrival: Arrival) -> Reading | None:
        """Return the reading to store, or None if it is not to be forwarded."""
        reading = reading_of(arrival)
        if not reading.attributes.keys().isdisjoint(RECORD_ATTRIBUTES):
            return None  # the NGSI server's state stays in its cluster, even if a filter upstream names it
        return reading if self.select is None else self.select(reading)

    def outgoing(self, raw: Reading, privacy: PrivacyRules, now_us: int) -> Leaves | Withheld | None:
        """Return the form in which a reading leaves, or None if it has expired. `raw` is changed."""
        if raw.is_notice:
            return Withheld(NOTICE if raw.key or isinstance(privacy.apply(raw), Withheld) else KEYLESS)
        is_result = raw.publisher.startswith(PUBLISHER_PREFIX)
        is_relayed = "what" in raw.attributes and EDGE_TIME in raw.attributes and is_forwarded_result(raw.attributes)
        verdict = privacy.apply(raw)
        if isinstance(verdict, Withheld):
            return verdict
        reading = verdict.reading
        # The age counts from the time that may be known upstream, or the remaining expiry would reveal the exact one.
        if not self._deduct_age(reading, max(now_us - max(reading.time_us, verdict.not_before_us), 0) // 1000):
            return None
        if self.prefix or self.removed_prefix:
            self._rename(reading)
        if reading.key:
            reading.key = retained_key(reading.key.lstrip("\0"))  # a broker refuses long keys, and those of conditions
        if self.stamp is not None:
            self.stamp(reading)
            if is_result or is_relayed:
                _keep_attested(reading)
            elif not (reading.publisher or RESULT_SIGNS.isdisjoint(reading.attributes)):
                reading.attributes[FROM_DEVICE] = True
        return verdict

    def _deduct_age(self, reading: Reading, age_ms: int) -> bool:
        """Deduct a reading's age from its expiry and time to live. Return False if it has expired."""
        content = reading.content
        if content is not None and content.expires_s is not None and not reading.is_withdrawal:
            if age_ms >= 1000 * max(content.expires_s, 1):
                return False
            reading.content = msgspec.structs.replace(content, expires_s=content.expires_s - age_ms // 1000)
        if 0 < reading.valid_for_ms < UNTIL_UNPUBLISHED:
            reading.valid_for_ms = max(reading.valid_for_ms - age_ms, 0)
            reading.key = reading.key if reading.valid_for_ms else ""
        return self.expires_s is None or bool(reading.key or reading.valid_for_ms) or age_ms < 1000 * self.expires_s

    def _rename(self, reading: Reading) -> None:
        topic, content = reading.attributes.get(TOPIC), reading.content
        is_topic_key = type(topic) is str and bool(reading.key) and reading.key == retained_key(topic)
        if type(topic) is str:
            reading.attributes[TOPIC] = self._renamed(topic)
        if reading.key:
            reading.key = reading.attributes[TOPIC] if is_topic_key else self._renamed(reading.key)
        if content is not None and content.response_topic is not None:
            reading.content = msgspec.structs.replace(content, response_topic=self._renamed(content.response_topic))

    def _renamed(self, name: str) -> str:
        return self.prefix + name.removeprefix(self.removed_prefix) or name

    def before_route(self, interest: NormalForm) -> NormalForm | None:
        """Translate the destination's interest into a filter on readings that have no prefix or stamp yet."""
        conjunctions = (self._conjunction_before(one) for one in interest)
        return tuple(one for one in conjunctions if one is not None) or None

    def _conjunction_before(self, conjunction: Conjunction) -> Conjunction | None:
        # Dropping an atom only widens the filter, so any atom that cannot be translated is dropped. None means that no
        # reading with this uplink's prefix can match.
        atoms: list[AnyAtom] = []
        for atom in without_terms(conjunction):
            names = names_of(atom)
            # These attributes are added on the way out, so the local reading does not have their values yet.
            if any(name.startswith(STAMPED) for name in names):
                continue
            if not (self.prefix or self.removed_prefix) or TOPIC not in names:
                atoms.append(atom)
            # The outgoing topic does not show whether the local one had the removed prefix.
            elif self.removed_prefix:
                continue
            elif isinstance(atom, OneOf) and not atom.negated:
                values = [one for one in atom.values if type(one) is not str or one.startswith(self.prefix)]
                if not values:
                    return None
                local = (one.removeprefix(self.prefix) if type(one) is str else one for one in values)
                atoms.append(OneOf(TOPIC, tuple(local)))
            elif isinstance(atom, Pattern) and atom.operator == "starts_with" and not atom.negated:
                # The prefix alone satisfies the test, so it holds for every local topic.
                if self.prefix.startswith(atom.text):
                    continue
                if not atom.text.startswith(self.prefix):
                    return None
                atoms.append(Pattern(TOPIC, atom.operator, atom.text.removeprefix(self.prefix)))
        return tuple(atoms)


def reading_of(arrival: Arrival) -> Reading:
    """Decode what the source has delivered, including whether it is retained and under which key."""
    attributes = _decode(arrival.publication)
    key, valid_for_ms = retention_of(attributes)
    if arrival.publisher == WITHDRAWALS:
        return Reading({}, None, key, 0, str(attributes.get(WITHDRAWN_BY)), arrival.time_us, is_notice=True)
    if arrival.publisher == REMOVALS:
        key, publisher, instance, sequence = take_removal(attributes)
        return Reading(attributes, None, key, 0, publisher, arrival.time_us, instance, sequence, is_notice=True)
    content = take_content(attributes)
    is_retained = content is not None and content.retain and not is_further_part(attributes)  # the original must stay
    if content is not None and is_retained and type(topic := attributes.get(TOPIC)) is str:
        key = retained_key(topic)
        if content.payload:
            valid_for_ms = UNTIL_UNPUBLISHED if content.expires_s is None else max(1000 * content.expires_s, 1)
    origin = arrival.publisher, arrival.time_us, arrival.instance, arrival.sequence
    return Reading(attributes, content, key, valid_for_ms, *origin, place=arrival.place)


def encoded(reading: Reading, string_bytes: int, attributes_max: int) -> bytes:
    """Encode a reading as a publication for a broker with these limits.

    If the stamps have made an MQTT message's attributes too many, the last values of its lists give way, and then other
    values from its payload. The payload still has them all.
    """
    if reading.content is None:
        return _encode(reading.attributes)
    attributes = content_attributes(reading.content, string_bytes) | reading.attributes
    if (excess := len(attributes) - attributes_max) > 0:
        payload = reading.content.payload

        def priority_to_keep(name: str) -> tuple[bool, bool]:
            levels = name.split(".")
            return not any(map(str.isdigit, levels)), levels[-1].encode() not in payload

        names = [name for name in reversed(reading.attributes) if name != TOPIC and not name.startswith(STAMPED)]
        drop_excess(attributes, sorted(names, key=priority_to_keep), excess)
    return _encode(attributes)
