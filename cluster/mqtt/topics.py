"""Validates and matches topics, and converts topic filters to content filters.

The topic is stored in the attribute `topic`, so the matchers need no knowledge of MQTT:

    air/28     ->   topic == "air/28"
    air/#      ->   topic == "air" or topic starts_with "air/"
    air/+/no2  ->   topic like "air/%/no2" and not topic like "%/%/%/%"

Unlike `+`, the `%` of `like` also matches slashes, so the second pattern excludes topics with too many levels. That is
impossible after a trailing `#`: the filter for `air/+/no2/#` also matches air/a/b/no2. So each topic is checked again
with `topic_matches` before delivery.

One attribute per topic level would be exact. But it would add four or five attributes to each publication, and would
not match SDK publications.
"""

from __future__ import annotations

import re
from typing import TypeGuard

from cluster.language import tree
from cluster.language.tree import Tree
from cluster.mqtt.fields import LENGTH_MAX, text_of
from cluster.mqtt.reasons import ViolationError, malformed

_LIKE = re.compile(r"[%_\\]")
"""The special characters in a `like` pattern."""

SYSTEM_TOPICS = "$SYS/"
BROKER_TOPICS = "$SYS/broker/"
"""Prefix of the topics that carry the broker's metrics."""
_BRIDGE_STATE = re.compile(r"\$SYS/broker/connection/[^/]*/state")
"""The topics on which Mosquitto bridges report whether they are connected."""

WANTED_TOPICS = "$kittiwake/wanted/"
"""Prefix of the flags that show whether a topic has subscribers (`wanted.py`)."""

CLIENT_TOPICS = "$kittiwake/clients/"
"""Prefix of the events that report connects and disconnects."""

OWN_TOPIC = "kittiwake/"
"""A publication without a topic is delivered under this prefix, followed by its publisher's client id."""


def is_topic(value: object) -> TypeGuard[str]:
    """Return whether a value is a valid topic name."""
    if type(value) is not str or not value or "+" in value or "#" in value:
        return False
    if value.isascii():
        return value.isprintable() and len(value) <= LENGTH_MAX
    try:
        encoded = value.encode()
        return len(encoded) <= LENGTH_MAX and text_of(encoded) == value
    except (UnicodeEncodeError, ViolationError):
        return False


def is_reserved(topic: str) -> bool:
    """Return whether clients may not publish to a topic: `$share/`, and `$SYS/` except for a bridge's state."""
    return topic.startswith((SYSTEM_TOPICS, "$share/")) and not _BRIDGE_STATE.fullmatch(topic)


def check_topic_filter(topic_filter: str) -> None:
    """Raise ViolationError if a topic filter is empty or has a misplaced wildcard [4.7.1-1, -2]."""
    if not topic_filter:
        raise malformed("a topic filter is empty")
    if "+" not in topic_filter and "#" not in topic_filter:
        return
    levels = topic_filter.split("/")
    for number, level in enumerate(levels, 1):
        if "#" in level and (level != "#" or number < len(levels)):
            raise malformed("# must be the last level of a topic filter, and alone in it")
        if "+" in level and level != "+":
            raise malformed("+ must be alone in its level of a topic filter")


def topic_matches(topic_filter: str, topic: str) -> bool:
    """Return whether a valid topic filter matches a topic, as defined in section 4.7 of the standard."""
    if topic_filter == topic or (topic_filter[-2:] == "/#" and topic.startswith(topic_filter[:-1])):
        return True
    if topic.startswith("$") and topic_filter[0] in "+#":
        return False  # [4.7.2-1]
    wanted, levels = topic_filter.split("/"), topic.split("/")
    for number, level in enumerate(wanted):
        if level == "#":
            return True
        if number == len(levels) or level not in ("+", levels[number]):
            return False
    return len(wanted) == len(levels)


def filter_of_topics(topic_filter: str) -> Tree:
    """Return a content filter that matches every topic the topic filter matches, and occasionally more.

    It also matches publications without a topic if the topic filter could match `kittiwake/CLIENT_ID`. The exception is
    `+/word`, which would have to fetch all of them just to find the client `word`.
    """
    if topic_filter == "#":
        return tree.IsNotTrue(tree.string_match("topic", "starts_with", "$"))
    levels = topic_filter.split("/")
    condition = _condition(levels)
    if levels[0] == "+":
        condition = tree.all_of([condition, tree.Not(tree.string_match("topic", "starts_with", "$"))])
        finds_own = topic_filter != "+" and all(level in ("+", "#") for level in levels)
    else:
        finds_own = levels[0] == OWN_TOPIC[:-1] and len(levels) > 1
    if not finds_own:
        return condition
    return tree.any_of([condition, tree.Not(tree.kind_test("topic", "string"))])


def has_exact_filter(topic_filter: str) -> bool:
    """Return whether `filter_of_topics` matches exactly the same topics as the topic filter."""
    if topic_filter.startswith(OWN_TOPIC):
        return topic_filter == OWN_TOPIC + "#"
    _, _, behind_plus = topic_filter.partition("+")
    return not topic_filter.endswith("#") or all(level in ("+", "#") for level in behind_plus.split("/")[1:])


def _condition(levels: list[str]) -> Tree:
    """Return the content filter for these topic levels, ignoring the special rule for topics that start with `$`."""
    open_ended = levels[-1] == "#"
    wanted = levels[:-1] if open_ended else levels
    if "+" not in wanted:
        text = "/".join(wanted)
        exact = tree.comparison("topic", "==", text)
        return tree.any_of([exact, tree.string_match("topic", "starts_with", text + "/")]) if open_ended else exact
    pattern = "/".join("%" if level == "+" else _LIKE.sub(r"\\\g<0>", level) for level in wanted)
    like = tree.string_match("topic", "like", pattern)
    if not open_ended:
        return tree.all_of([like, tree.Not(tree.string_match("topic", "like", "%/" * len(wanted) + "%"))])
    if wanted[-1] == "+":
        return like
    return tree.any_of([like, tree.string_match("topic", "like", pattern + "/%")])


def topic_of_client(client_id: str) -> str:
    """Return the topic for a client's publications that have none. Forbidden characters are percent-encoded."""
    kept = []
    for character in client_id:
        allowed = character not in "+#%" and is_topic(character)
        kept.append(character if allowed else "".join(f"%{byte:02X}" for byte in character.encode(errors="replace")))
    return OWN_TOPIC + "".join(kept)
