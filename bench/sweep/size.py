"""Parses cluster sizes. `2-1-4-3` means 2 connection points, 1 access point, 4 matchers and 3 exit points.

`w8` means eight workers: processes that each have one slice of every layer.
"""

import re
from typing import NamedTuple

_NUMBER = "([1-9][0-9]{0,2})"
_SIZE = re.compile(f"{_NUMBER}-{_NUMBER}-(?:{_NUMBER}x)?{_NUMBER}-{_NUMBER}")


class Size(NamedTuple):
    """The number of slices in each layer. `name` is the size as written on the command line."""

    name: str
    connection_points: int
    access_points: int
    partitions: int
    copies: int
    exit_points: int

    @property
    def matchers(self) -> int:
        return self.partitions * self.copies

    def growth(self, smaller: Size) -> float:
        """Return the ideal speed-up of this cluster size over a smaller one.

        This is the greatest factor by which any layer has grown.
        """
        return max(
            self.connection_points / smaller.connection_points,
            self.access_points / smaller.access_points,
            self.matchers / smaller.matchers,
            self.exit_points / smaller.exit_points,
        )

    @property
    def slices(self) -> int:
        return self.connection_points + self.access_points + self.matchers + self.exit_points

    @property
    def has_workers(self) -> bool:
        return self.name.startswith("w")

    @property
    def cores(self) -> int:
        return self.connection_points if self.has_workers else self.slices


def parse_size(text: str) -> Size:
    if re.fullmatch(f"w{_NUMBER}", text):
        return parse_size("-".join([text[1:]] * 4))._replace(name=text)
    found = _SIZE.fullmatch(text)
    if found is None:
        raise ValueError(f"{text!r} is not a size: write w4 for workers, 1-1-4-1 for copies, 1-1-4x1-1 for partitions")
    return Size(text, *(int(number or 1) for number in found.groups()))
