"""The table that gives fixed sensors a position and other attributes. `cluster/readings/devices.py` reads its file."""

import re
from collections.abc import Mapping
from typing import NamedTuple

from cluster.payloads.decoded import Value


class DeviceTable(NamedTuple):
    """The attributes to add to each message in which the attribute `key` identifies a listed device."""

    key: str
    rows: Mapping[str, Mapping[str, Value]]
    """Each device's attributes, by the text of its identifier."""
    second: DeviceTable | None = None
    """The same devices by another column, for the messages that lack `key`."""

    def with_second_key(self, name: str) -> DeviceTable:
        """Return this table, in which the column `name` identifies a device too."""
        are_numbers = all(re.fullmatch(r"0|-?[1-9]\d{0,17}", one, re.ASCII) for one in self.rows)
        rows: dict[str, Mapping[str, Value]] = {}
        for identifier, row in self.rows.items():
            values = {**row, self.key: int(identifier) if are_numbers else identifier}
            if (second := values.pop(name, None)) is not None:
                rows[_text(second)] = {} if _text(second) in rows else values
        return self._replace(second=DeviceTable(name, rows))

    def row(self, *sources: Mapping[str, Value]) -> Mapping[str, Value]:
        """Return the attributes of the device that the first source with an identifier names, or none if unlisted."""
        for one in sources:
            if self.key in one:
                if one[self.key] is not None:  # an unlisted device must not become the one that has its number
                    return self.rows.get(_text(one[self.key]), {})
                break
        return {} if self.second is None else self.second.row(*sources)


def _text(identifier: Value) -> str:
    """Return the text by which an identifier is found. The number 28.0 finds the row "28"."""
    return str(int(identifier) if type(identifier) is float and identifier.is_integer() else identifier)
