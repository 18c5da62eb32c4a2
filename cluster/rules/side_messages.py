"""Decides what an alarm does with a message that is not a reading, such as a will or a command (`device_messages.py`).

Such a message often has its device's key, so a filter like `exists station` matches it by accident. The alarm uses it
only if the subscription asks for it: `when` by reading one of its attributes, and `silent` by naming its side topic.
A *side topic* is one on which a device sends or receives such messages. A *heartbeat* is an "online" message or a
response. A device that sends only those is not watched for silence, so the subscriber is warned.
"""

import re
from collections.abc import Mapping
from typing import Any

from cluster.language import tree
from cluster.language.compiler import is_empty_list
from cluster.language.expression import elements_of, is_path
from cluster.payloads.device_messages import READING, message_kind
from cluster.payloads.presets import HOMIE_STATE, HOST_STATE, SIDE_TOPICS, STANDARD_TOPICS
from cluster.rules.durations import SECOND
from cluster.rules.hints import filter_tree, sought_texts
from cluster.rules.keys import Key
from cluster.rules.needs import alarms_on_absence, key_needs, reach_us, unfit_name, value_needs
from cluster.rules.parsed import ParsedRule

TOPIC_CHARACTERS = 256
"""Longer texts in a filter are not compared with the side topics, some of whose patterns take quadratic time."""
FIRST_READING_US = 600 * SECOND
"""A device that has come online should send a reading within this time, or within a shorter `silent`."""
SAMPLED_KEYS = 16
"""One heartbeat is enough for a warning, so only this many keys without a reading are tracked."""


class SideMessages:
    """The wills and messages on side topics that one subscription asks for."""

    def __init__(self, parsed: ParsedRule) -> None:
        keys = key_needs(parsed)
        self._needs = {name: kinds for name, kinds in value_needs(parsed).items() if name not in keys}
        # An alarm that reads no attribute, such as `count(1m) > 5`, counts every message.
        self._counts_all = parsed.when is not None and not self._needs and not alarms_on_absence(parsed)
        # How long a key may send nothing before the rule reports it; 0 if the rule does not detect absence.
        self._timeout_us = parsed.silent or ((reach_us(parsed) or FIRST_READING_US) if alarms_on_absence(parsed) else 0)
        self._first_seen_us: dict[Key, int] = {}  # the first heartbeat of keys that have had no reading, oldest first
        self.set_filter("true")

    def set_filter(self, filter: str) -> None:
        self._filter = filter
        self._requested_kinds: set[str] | None = None  # parsed on demand, because most rules get no such message

    def is_sign_of_life(self, attributes: Mapping[str, Any]) -> bool:
        """Return whether a message ends silence. A will or an offline message never does."""
        kind = message_kind(attributes)
        if kind == READING:
            return True
        if self._requested_kinds is None:
            self._requested_kinds = _named_kinds(filter_tree(self._filter))
        return kind != "offline" and kind in self._requested_kinds

    def record_heartbeat(self, key: Key, attributes: Mapping[str, Any], now_us: int) -> bool:
        """Record a message of a key that has had no reading, and return whether the key keeps sending only these."""
        if not self._timeout_us or message_kind(attributes) not in ("online", "response"):
            return False
        seen = self._first_seen_us
        if len(seen) >= SAMPLED_KEYS and key not in seen:
            oldest = next(iter(seen))
            if now_us - seen[oldest] < 2 * self._timeout_us:  # it keeps its entry long enough to become overdue
                return False
            del seen[oldest]
        is_overdue = now_us - seen.setdefault(key, now_us) >= min(self._timeout_us, FIRST_READING_US)
        return is_overdue and not self.is_sign_of_life(attributes)

    def is_used(self, attributes: Mapping[str, Any]) -> bool:
        """Return whether `when` or `silent` uses a message."""
        if self._counts_all or self.is_sign_of_life(attributes):
            return True
        if any(is_path(name) and is_empty_list(name, attributes) for name in self._needs):
            return True
        present = (
            name for name in self._needs if name in attributes or (is_path(name) and elements_of(name, attributes))
        )
        return any(not unfit_name({name: self._needs[name]}, attributes) for name in present)


def _named_kinds(filter: tree.Tree) -> set[str]:
    """Return the kinds of message whose side topics a filter names, except where it excludes them."""
    negations = (node for node, _ in tree.walk(filter) if isinstance(node, tree.Not | tree.IsNotTrue))
    excluded = {text for node in negations for _, text in sought_texts(node, "topic", with_patterns=True)}
    topics = {
        # A typical last level replaces an open end, so that `stat/#` and `zigbee2mqtt/bridge/#` are recognised.
        re.sub(r"/[+#]?$", last, text)
        for node, text in sought_texts(filter, "topic", with_patterns=True)
        if text not in excluded and getattr(node, "operator", "") != "!=" and len(text) <= TOPIC_CHARACTERS
        for last in ("/RESULT", "/state")
    }
    sides = [side for preset in SIDE_TOPICS.values() for side in preset]
    kinds = {kind for kind, pattern, _ in sides if any(map(re.compile(pattern).search, topics))}
    kinds |= {str(match.lastgroup) for one in topics if (match := re.search(STANDARD_TOPICS, one))}
    return {{"availability": "online", HOMIE_STATE: "online", HOST_STATE: "bridge"}.get(kind, kind) for kind in kinds}
