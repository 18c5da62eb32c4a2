"""Formats a result of a subscription's stateful rule, such as an alarm, as an MQTT message.

A reading that passes through a rule keeps its payload, so a rule can thin out a stream without the subscriber noticing.
Any other result becomes JSON, as printed by `kittiwake sub`, because MQTT 3.1.1 has no properties for its metadata.
"""

from typing import Any

import msgspec

from cluster.mqtt.topics import topic_matches
from cluster.wire.content import Content
from cluster.wire.frames import Facts, Skipped

_READINGS = ("reading", "urgent")
_FACTS = frozenset(("$what", "$per", "$at", "$since", "$rank", "$late", "$initial", "$number"))


def result_content(facts: Facts, attributes: dict[str, Any], reading: Content) -> Content:
    """Return the MQTT payload and properties of a rule's result. `reading` is the message that caused it."""
    result: dict[str, Any] = {"what": facts.what}
    if facts.key:
        result["per"] = facts.key[0] if len(facts.key) == 1 else facts.key
    result["at"] = facts.at_us / 1e6
    optional = {"since": facts.since_us / 1e6, "rank": facts.rank, "late": facts.late, "initial": facts.initial}
    result |= {name: value for name, value in optional.items() if value} | {"number": facts.number}
    properties = tuple((f"${name}", property_text(value)) for name, value in result.items())
    if facts.what in _READINGS and not facts.rank:
        own = tuple(pair for pair in reading.user_property if pair[0] not in _FACTS)  # publishers must not forge these
        return msgspec.structs.replace(reading, user_property=properties + own)
    # QoS 2 lets the subscription's QoS apply. An alarm must not be lost because its reading had QoS 0.
    payload = msgspec.json.encode(result | {"attributes": attributes})
    return Content(payload=payload, qos=2, is_text=True, content_type="application/json", user_property=properties)


def result_topic(facts: Facts, topic_filter: str, topic: str) -> str:
    """Return the MQTT topic for a rule's result: that of its reading, or else one made from the topic filter.

    A made topic has the event kind for each wildcard. `topic` is the reading's topic, or "" if there is none. A reading
    that passes through a rule always keeps its topic, and is not delivered if that does not match the topic filter.
    """
    if topic and ((facts.what in _READINGS and not facts.rank) or topic_matches(topic_filter, topic)):
        return topic
    return topic_filter.replace("+", facts.what).replace("#", facts.what)


def skip_notice(frame: Skipped, topic_filter: str) -> tuple[str, bytes] | None:
    """Return the topic and payload of a notice that a rule has skipped readings, or None to send no notice.

    MQTT has no channel besides messages. So a notice is withheld where it could be mistaken for a reading, and where it
    is routine: a topic filter often matches messages that are not meant for a rule which otherwise works.
    """
    topic = topic_filter.replace("+", "skipped").replace("#", "skipped")
    if topic == topic_filter and frame.rule in ("at_most", "every", "only"):
        return None
    if frame.has_used and frame.reason in ("no_key", "no_value"):
        return None
    notice = {"what": "skipped", "reason": frame.reason, "count": frame.count, "detail": frame.detail}
    # A subscriber that knows only results may rely on the keys that every result has.
    return topic, msgspec.json.encode(notice | {"at": frame.time_us / 1e6, "number": 0, "attributes": {}})


def property_text(value: object) -> str:
    """Format a value for a user property. Control characters are escaped, because clients reject them."""
    text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
    return text if text.isprintable() else text.encode("unicode_escape").decode()
