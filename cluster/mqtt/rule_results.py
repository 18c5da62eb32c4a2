"""The MQTT message for what a subscription's rule tells (`cluster/folding/`).

A reading that a rule lets through keeps its payload, so it can thin out a stream for a subscriber that knows nothing
of rules. Any other result becomes JSON, as `kittiwake sub` prints it: MQTT 3.1.1 has no other place for the facts.
"""

from __future__ import annotations

from typing import Any

import msgspec

from cluster.mqtt.topics import topic_matches
from cluster.wire.content import Content
from cluster.wire.frames import Facts

_READINGS = ("reading", "urgent")
_FACTS = frozenset(("$what", "$per", "$at", "$since", "$rank", "$late", "$initial", "$number"))


def result_content(facts: Facts, attributes: dict[str, Any], reading: Content) -> Content:
    """Return payload and properties of a result. reading: the content of the publication that the result is about."""
    result: dict[str, Any] = {"what": facts.what}
    if facts.key:
        result["per"] = facts.key[0] if len(facts.key) == 1 else facts.key
    result["at"] = facts.at_us / 1e6
    optional = {"since": facts.since_us / 1e6, "rank": facts.rank, "late": facts.late, "initial": facts.initial}
    result |= {name: value for name, value in optional.items() if value} | {"number": facts.number}
    properties = tuple((f"${name}", property_text(value)) for name, value in result.items())
    if facts.what in _READINGS and not facts.rank:
        own = tuple(pair for pair in reading.user_property if pair[0] not in _FACTS)  # a publisher must not forge them
        return msgspec.structs.replace(reading, user_property=properties + own)
    # With the subscription's QoS: an alarm must not be lost because the reading behind it came with QoS 0.
    payload = msgspec.json.encode(result | {"attributes": attributes})
    return Content(payload=payload, qos=2, is_text=True, content_type="application/json", user_property=properties)


def result_topic(facts: Facts, topic_filter: str, topic: str) -> str:
    """Return the topic of a result. topic: of its reading, "" without one; then `what` takes the wildcards' place.

    A reading that is let through keeps its topic, so it is not delivered if the topic filter does not match.
    """
    if topic and ((facts.what in _READINGS and not facts.rank) or topic_matches(topic_filter, topic)):
        return topic
    return topic_filter.replace("+", facts.what).replace("#", facts.what)


def property_text(value: object) -> str:
    """Return a value as the text of a user property. Clients refuse control characters there."""
    text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
    return text if text.isprintable() else text.encode("unicode_escape").decode()
