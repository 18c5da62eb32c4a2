"""Decides whether a message is a reading, and which device it belongs to. `spark/devices.py` is the Spark version.

A *side topic* carries a device's other messages, such as commands or its online status (`presets.py`). The first broker
marks these messages and MQTT wills in their content (`wire/content.py`). An attribute would be simpler, but would
change what subscribers and sinks receive. Ordinary readings have no mark.

The functions take a publication or a row of the matched output from which the content has not been removed.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from cluster.wire.content import about_of

READING: Final = "reading"
FALLBACKS: Final = ("device", "topic")
FORWARDED_PUBLISHER: Final = "edge.publisher"
PUBLISHER: Final = "publisher()"
"""Stands for the publisher's client id among the values that identify a device."""
OTHER_NAMES: Final = (*FALLBACKS, FORWARDED_PUBLISHER, PUBLISHER)
"""All that can name a device without the usual attribute, in the order of preference."""
SPARKPLUG_TYPE: Final = r"spBv1\.0/([^/]*/)[ND](?:BIRTH|DEATH|DATA|CMD)/"
"""Reduces a Sparkplug topic to GROUP/NODE/DEVICE, because the device's name alone is unique only within its node."""


def message_kind(attributes: Mapping[str, Any]) -> str:
    """Return READING, `will`, `online`, `offline`, or another kind from `payloads/presets.py`."""
    return about.kind if (about := about_of(attributes)) else READING


def device_name(attributes: Mapping[str, Any], keys: Sequence[str], *, fallback: bool = True) -> str | None:
    """Return the values of `keys`, joined like a rule's key. With `fallback`, FALLBACKS replace a missing last one."""
    names = about.names if (about := about_of(attributes)) else {}
    *parts, last, device, topic = (station_name(attributes.get(one)) or names.get(one) for one in (*keys, *FALLBACKS))
    if fallback and not last:
        path, is_sparkplug = re.subn(SPARKPLUG_TYPE, r"\1", topic or "")
        last = path if is_sparkplug else device or topic
    return ", ".join(filter(None, (*parts, last))) or None


def listed_name(attributes: Mapping[str, Any], keys: Sequence[str], publisher: str) -> str:
    """Return a device's name in the console's list. A reading without any name is listed under its publisher."""
    *customers, last = keys
    own = device_name(attributes, (last,)) or station_name(attributes.get(FORWARDED_PUBLISHER)) or publisher
    if not customers:
        return own
    return device_name({**attributes, last: own}, keys) or own


def station_name(value: object) -> str | None:
    """Convert a station attribute to a name. Both 28 and 28.0 become "28"."""
    if value is None or isinstance(value, bool):
        return None
    if isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
        return str(int(value))
    return str(value)
