"""The Spark version of `device_messages.py`, for rows of the log whose `strings` still have the content."""

from __future__ import annotations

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
    own = text(F.lit(name))
    return F.coalesce(F.when(own != "", own), _about(f"names['{name}']"), own)


def device_name(keys: Sequence[str]) -> Column:
    """Return the name of a row's device, or null."""
    *parts, last, device, topic = (F.when(one != "", one) for one in map(name_part, (*keys, *FALLBACKS)))
    path = F.when(topic.rlike(SPARKPLUG_TYPE), F.regexp_replace(topic, SPARKPLUG_TYPE, "$1"))
    last = F.coalesce(last, path, device, topic)
    return F.nullif(F.concat_ws(", ", *parts, last), F.lit("")) if parts else last


def _about(path: str) -> Column:
    content = F.col("strings")[CONTENT]
    is_marked = F.substring(content, 2, len(ABOUT_HEADS[0])).isin(*ABOUT_HEADS)
    return F.when(is_marked, F.get_json_object(F.regexp_extract(content, r"\{[^\n]*", 0), f"$.about.{path}"))
