"""The table that gives fixed sensors a position and other attributes. `cluster/readings/devices.py` reads its file."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from cluster.payloads.decoded import Value


class DeviceTable(NamedTuple):
    """The attributes to add to each message in which the attribute `key` identifies a listed device."""

    key: str
    rows: Mapping[str, Mapping[str, Value]]
    """Each device's attributes, by the text of its identifier."""

    def row(self, identifier: Value) -> Mapping[str, Value]:
        """Return a device's attributes, or none if it is not listed. The number 28 finds the row "28"."""
        if type(identifier) is float and identifier.is_integer():
            identifier = int(identifier)
        return {} if identifier is None else self.rows.get(str(identifier), {})
