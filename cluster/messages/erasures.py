"""The request to erase devices, which the matched output stores and the coordinator passes to the connection points."""

from functools import cached_property

import msgspec


class ErasureRequest(msgspec.Struct, frozen=True, dict=True):
    """A request to delete the publications of some devices that the broker accepted up to `until_us`."""

    devices: tuple[str, ...]
    keys: tuple[str, ...]
    """The attributes that name a device."""
    until_us: int

    @cached_property
    def names(self) -> frozenset[str]:
        """The devices as a set. All rules share it, because a request from a start can have any number of devices."""
        return frozenset(self.devices)
