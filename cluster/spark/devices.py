"""Finds the kind of message and the device for each row of the log, like `cluster/payloads/device_messages.py`.

The column `strings` must have the attribute CONTENT, the encoded MQTT message (`cluster/wire/content.py`), or its mark.
"""

from collections.abc import Sequence

from pyspark.sql import Column
from pyspark.sql import functions as F

from cluster.payloads.device_messages import FALLBACKS, READING, SPARKPLUG_TYPE
from cluster.spark.attributes import let, text
from cluster.wire.content import ABOUT_HEADS, CONTENT, UNSTORED


def message_kind() -> Column:
    return F.coalesce(_about("kind"), F.lit(READING))


def is_reading() -> Column:
    return message_kind() == READING


def name_part(name: str, *, may_be_number: bool = True) -> Column:
    """Return an attribute as text, or else the value that a side topic implies for it."""
    attribute = text(F.lit(name)) if may_be_number else F.col("strings")[name]
    return F.coalesce(F.when(attribute != "", attribute), _about(f"names['{name}']"), attribute)


def device_name(keys: Sequence[str], *, fallback: bool = True) -> Column:
    """Return the name of a row's device, or null. With `fallback`, FALLBACKS replace a missing last key."""
    *parts, last = map(_nonempty_part, keys)
    if fallback:
        device, topic = map(_nonempty_part, FALLBACKS)
        last = F.coalesce(last, let(topic, lambda bound: F.coalesce(_sparkplug_name(bound), device, bound)))
    return F.nullif(F.concat_ws(", ", *parts, last), F.lit("")) if parts else last


def _nonempty_part(name: str) -> Column:
    def nonempty(value: Column) -> Column:
        return F.when(value != "", value)

    return F.coalesce(nonempty(F.col("strings")[name]), let(name_part(name), nonempty))


def _sparkplug_name(topic: Column) -> Column:
    return F.when(topic.rlike(SPARKPLUG_TYPE), F.regexp_replace(topic, SPARKPLUG_TYPE, "$1"))


def mark() -> Column:
    """Return a row's content reduced to its mark, like `cluster.wire.content.mark_text`, or null if it has none."""
    return F.concat(F.lit(UNSTORED + ABOUT_HEADS[0]), _json("$.about"), F.lit("}\n"))


def _about(path: str) -> Column:
    """Return a field of `about`, the JSON object with which the broker marks a message's content, or null."""
    return _json(f"$.about.{path}")


def _json(path: str) -> Column:
    content = F.col("strings")[CONTENT]
    is_marked = F.substring(content, 2, len(ABOUT_HEADS[0])).isin(*ABOUT_HEADS)
    return F.when(is_marked, F.get_json_object(F.regexp_extract(content, r"\{[^\n]*", 0), path))
