"""Works out which attributes of a reading share one value of the payload, such as `temp` and `1.temp`."""

from collections.abc import Iterable
from typing import Any, NamedTuple

from cluster.payloads.decoded import DecodedReadings, Value


class Described(NamedTuple):
    """One reading, with an account of how its attributes were derived."""

    attributes: dict[str, Value]
    shared: dict[str, set[str]]
    """Maps an attribute to the other attributes that reveal its value. Attributes without copies are omitted."""
    skipped: int
    """The number of values that did not become attributes."""
    skips: list[tuple[str, str]]
    """The name and the reason for each of them, or for the list that it is in."""
    is_blind: bool
    """Whether the skipped values may contain names that `skips` does not list."""


class Trace:
    """Records where a payload's values were copied while it was read. Only `PayloadReader.describe` pays for one."""

    def __init__(self) -> None:
        self.copies: list[tuple[str, str]] = []
        self.raw_text_name = ""  # the attribute, if any, that repeats the whole payload as text

    def copied(self, path: str, other_path: str) -> None:
        """Record that two paths hold the same value, object or list. The path "" is the top level."""
        self.copies.append((path, other_path))

    def copied_all(self, pairs: Iterable[tuple[str, str]]) -> None:
        self.copies += pairs

    def copied_batch(self, batch: DecodedReadings, newest: dict[str, Any], listed: list[dict[str, Any]]) -> None:
        """Record the copies within a batch's readings, and between them and the newest values."""
        self.copies += batch.copies
        for at, one in enumerate(listed):
            self.copies += ((name, f"{at}.{name}") for name in one if name in newest and newest[name] == one[name])
            self.copies += ((f"{at}.{name}", f"{at}.{other}") for name, other in batch.copies if other in one)

    def shared(self, attributes: dict[str, Value]) -> dict[str, set[str]]:
        """Return the `Described.shared` of the reading."""
        groups = {name: {name} for name in attributes}  # names with the same value come to share one set
        for path, other_path in self.copies:
            # A copied object or list shares each of its members. The empty path stands for the whole reading.
            prefix = path and f"{path}."
            members = [path] if path in attributes else [name for name in attributes if name.startswith(prefix)]
            for name in members:
                other = other_path + name[len(path) :] if path else f"{other_path}.{name}"  # ("", "1"): temp -> 1.temp
                if other in groups and groups[other] is not groups[name]:
                    merged = groups[name] | groups[other]
                    groups |= dict.fromkeys(merged, merged)
        raw_text = {self.raw_text_name} & attributes.keys()  # it reveals every value except the topic
        shared = {name: (group | raw_text if name != "topic" else group) - {name} for name, group in groups.items()}
        return {name: one for name, one in shared.items() if one}
