"""Validates and matches topics, and converts topic filters to content filters.

The topic is stored in the attribute `topic`, so the matchers need no knowledge of MQTT. `language/topics.py` does the
conversion. It also matches some other topics for a filter such as `air/+/no2/#`, so each topic is checked again with
`topic_matches` before delivery.

One attribute per topic level would be exact. But it would add four or five attributes to each publication, and would
not match SDK publications.
"""

import re
from functools import lru_cache
from typing import TypeGuard

from cluster.language import patterns, topics, tree
from cluster.language.patterns import topic_matches as topic_matches
from cluster.language.tree import Tree
from cluster.mqtt.fields import LENGTH_MAX, text_of
from cluster.mqtt.reasons import ViolationError, malformed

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
    except UnicodeEncodeError, ViolationError:
        return False


def is_reserved(topic: str) -> bool:
    """Return whether clients may not publish to a topic: `$share/`, and `$SYS/` except for a bridge's state."""
    return topic.startswith((SYSTEM_TOPICS, "$share/")) and not _BRIDGE_STATE.fullmatch(topic)


def check_topic_filter(topic_filter: str) -> None:
    """Raise ViolationError if a topic filter is empty or has a misplaced wildcard [4.7.1-1, -2]."""
    if fault := patterns.topic_pattern_fault(topic_filter):
        raise malformed(fault)


def filter_of_topics(topic_filter: str) -> Tree:
    """Return a content filter that matches every topic the topic filter matches, and occasionally more.

    It also matches publications without a topic if the topic filter could match `kittiwake/CLIENT_ID`. The exception is
    `+/word`, which would have to fetch all of them just to find the client `word`.
    """
    if topic_filter == "#":
        return tree.IsNotTrue(tree.string_match("topic", "starts_with", "$"))
    levels = topic_filter.split("/")
    condition = topics.rewritten("topic", topic_filter)
    if levels[0] == "+":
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
    return topics.is_exact(topic_filter)


@lru_cache(maxsize=1024)
def topic_of_client(client_id: str) -> str:
    """Return the topic for a client's publications that have none. Forbidden characters are percent-encoded."""
    kept = []
    for character in client_id:
        allowed = character not in "+#%" and is_topic(character)
        kept.append(character if allowed else "".join(f"%{byte:02X}" for byte in character.encode(errors="replace")))
    return OWN_TOPIC + "".join(kept)
