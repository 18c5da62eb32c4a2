"""The attributes without which a reading is invalid, such as the key of the table into which it is imported."""

from collections.abc import Iterator
from typing import NamedTuple

from cluster.payloads.device_messages import station_name
from cluster.readings.source import Publication


class Required(NamedTuple):
    groups: tuple[tuple[str, ...], ...] = ()
    """A reading needs a name in one attribute of each group. A group is a key, followed by its fallbacks."""

    @property
    def names(self) -> Iterator[str]:
        return (name for group in self.groups for name in group)

    def fault(self, reading: Publication) -> str:
        """Return why a reading is invalid, or ""."""
        for group in self.groups:
            if not any(station_name(reading.get(name)) for name in group):
                return f"{group[0]} is missing or empty, so the reading names no device"
        return ""
