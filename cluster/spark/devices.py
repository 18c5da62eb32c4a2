"""Finds the kind of message and the device for each row of the log, like `cluster/payloads/device_messages.py`.

The column `strings` must still have the attribute CONTENT, the encoded MQTT message (`cluster/wire/content.py`).
"""

from collections.abc import Sequence

from pyspark.sql import Column
from pyspark.sql import functions as F

from cluster.payloads.device_messages import FALLBACKS, READING, SPARKPLUG_TYPE
from cluster.spark.attributes import text
from cluster.wire.content import ABOUT_HEADS, CONTENT


def message_kind() -> Column:
    return F.coalesce(_about("kind"), F.lit(READING))


def is_reading() -> Column:
    return message_kind() == READING


def name_part(name: str) -> Column:
    """Return an attribute as text, or else the value that a side topic implies for it."""
    attribute = text(F.lit(name))
    return F.coalesce(F.when(attribute != "", attribute), _about(f"names['{name}']"), attribute)


def device_name(keys: Sequence[str]) -> Column:
    """Return the name of a row's device, or null."""
    *parts, last, device, topic = (F.when(one != "", one) for one in map(name_part, (*keys, *FALLBACKS)))
    sparkplug_name = F.when(topic.rlike(SPARKPLUG_TYPE), F.regexp_replace(topic, SPARKPLUG_TYPE, "$1"))
    last = F.coalesce(last, sparkplug_name, device, topic)
    return F.nullif(F.concat_ws(", ", *parts, last), F.lit("")) if parts else last


def _about(path: str) -> Column:
    """Return a field of `about`, the JSON object with which the broker marks a message's content, or null."""
    content = F.col("strings")[CONTENT]
    is_marked = F.substring(content, 2, len(ABOUT_HEADS[0])).isin(*ABOUT_HEADS)
    return F.when(is_marked, F.get_json_object(F.regexp_extract(content, r"\{[^\n]*", 0), f"$.about.{path}"))
