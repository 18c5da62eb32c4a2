"""The reasons for which a rule skips a reading, and the counts of skipped readings that are yet to be reported."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from cluster.language.expression import is_path
from cluster.language.printer import literal_text, name_text
from cluster.wire.content import CONTENT, take_content

REASONS = {
    "no_key": "an attribute of `per` is missing",
    "no_time": "the attribute of `at` is missing or is not a time",
    "no_value": "the values that the rule needs are missing, have another type, or are no position",
    "future": "the reading's time is ahead of the broker's clock",
    "late": "the reading arrived too late",
    "full": "the rule has no capacity for a new key",
    "cleared": "the message only clears a retained MQTT message",
    "no_reading": "the message is not a reading, but a will or a message on a side topic",
    "unwatched": "the key sends only availability messages or responses, so its silence is not detected",
    "private": "the privacy rule `never` withholds the reading, or cannot decide it",
}
SHOWN_CHARACTERS = 40


class Skip(NamedTuple):
    """Why a rule skipped a reading. `reason` is a key of REASONS, and `detail` is an explanation for users."""

    reason: str
    detail: str


class Skips:
    """Counts a rule's skipped readings by reason."""

    def __init__(self) -> None:
        self.latest: Skip | None = None
        """Why the reading that the rule received last was skipped, or None if it was not."""
        self.counts: dict[str, tuple[int, str]] = {}
        """For each reason, the number of readings since the last `take`, and the detail of the latest one."""

    def add(self, reason: str, detail: str, count: int = 1) -> None:
        self.latest = Skip(reason, detail)
        self.counts[reason] = self.counts.get(reason, (0, ""))[0] + count, detail

    def take(self) -> list[tuple[str, int, str]]:
        """Return (reason, count, detail) for each reason, and reset the counts."""
        counts, self.counts = self.counts, {}
        return [(reason, count, detail) for reason, (count, detail) in counts.items()]


def value_text(name: str, attributes: Mapping[str, Any]) -> str:
    """Describe an attribute of a skipped reading, as in `temp is "unavailable"`."""
    if name not in attributes:
        if is_path(name):
            return f"the list {name} has no usable element"
        if f"{name}.0" in attributes:
            return f"{name_text(name)} is a list, which needs any() or all()"
        return f"{name_text(name)} is missing"
    value = attributes[name]
    if isinstance(value, str) and len(value) > SHOWN_CHARACTERS:
        value = value[:SHOWN_CHARACTERS] + "..."
    return f"{name_text(name)} is {'null' if value is None else literal_text(value)}"


def clears_retained(attributes: Mapping[str, Any]) -> bool:
    """Return whether a publication is the empty retained MQTT message that deletes a topic's retained message."""
    text = attributes.get(CONTENT)
    if type(text) is not str or (len(text) > 2 and not text.endswith("\n")):  # it cannot be an empty payload
        return False
    content = take_content(dict(attributes))
    return content is not None and content.retain and not content.payload
