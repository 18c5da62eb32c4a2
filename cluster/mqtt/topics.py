"""Topics and topic filters: their rules, how they match, and topic filters as filters of our language.

A publication's topic is its attribute `topic`, so that matchers need to know nothing of MQTT:

    air/28     ->   topic == "air/28"
    air/#      ->   topic == "air" or topic starts_with "air/"
    air/+/no2  ->   topic like "air/%/no2" and not topic like "%/%/%/%"

`%` of `like` also matches slashes, and `+` does not. The second pattern makes up for that: it leaves out topics with
more levels than the topic filter. With `#` at the end there may be any number of levels, so `air/+/no2/#` finds too
much, such as air/a/b/no2. Therefore each topic is compared with `topic_matches` before it is delivered.

An attribute for each level would be exact everywhere. But it would add four or five attributes to each publication, and
would not find what the SDK publishes.
"""

from __future__ import annotations

import re
from typing import TypeGuard

from cluster.language import tree
from cluster.language.tree import Tree
from cluster.mqtt.fields import LENGTH_MAX, text_of
from cluster.mqtt.reasons import ViolationError, malformed

_LIKE = re.compile(r"[%_\\]")
"""What means something in a pattern of `like`."""

SYSTEM_TOPICS = "$SYS/"
BROKER_TOPICS = "$SYS/broker/"
"""Before the topics on which the broker tells its own figures."""

OWN_TOPIC = "kittiwake/"
"""Before a client's id: the topic of what it publishes without one."""


def is_topic(value: object) -> TypeGuard[str]:
    """Tell whether a value can be the topic of a publication."""
    if type(value) is not str or not value or "+" in value or "#" in value:
        return False
    if value.isascii():
        return value.isprintable() and len(value) <= LENGTH_MAX
    try:
        encoded = value.encode()
        return len(encoded) <= LENGTH_MAX and text_of(encoded) == value
    except (UnicodeEncodeError, ViolationError):
        return False


def check_topic_filter(topic_filter: str) -> None:
    """Refuse a topic filter with a wildcard in the wrong place [4.7.1-1, -2]. Raises ViolationError."""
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
    """Tell whether a valid topic filter matches a topic, as section 4.7 of the standard says it."""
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
    """Return a filter that holds for the topics that a valid topic filter matches, and rarely for others.

    It also holds for publications without a topic, if it could match the one that `topic_of_client` gives them. Not for
    `+/word`, which would be sent all of them only to find the client `word`.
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
    """Tell whether `filter_of_topics` holds for no topic that the topic filter does not match."""
    if topic_filter.startswith(OWN_TOPIC):
        return topic_filter == OWN_TOPIC + "#"
    _, _, behind_plus = topic_filter.partition("+")
    return not topic_filter.endswith("#") or all(level in ("+", "#") for level in behind_plus.split("/")[1:])


def _condition(levels: list[str]) -> Tree:
    """Return what the topic must be like; `$` in front is not looked at."""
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
    """Return the topic of what a client publishes without one; what no topic may hold is percent-encoded."""
    kept = []
    for character in client_id:
        allowed = character not in "+#%" and is_topic(character)
        kept.append(character if allowed else "".join(f"%{byte:02X}" for byte in character.encode(errors="replace")))
    return OWN_TOPIC + "".join(kept)
