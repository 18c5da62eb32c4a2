"""The request to erase devices, which the matched output stores and the coordinator passes to the connection points."""

import msgspec


class ErasureRequest(msgspec.Struct, frozen=True):
    """A request to delete the publications of some devices that the broker accepted up to `until_us`."""

    devices: tuple[str, ...]
    keys: tuple[str, ...]
    """The attributes that name a device."""
    until_us: int
