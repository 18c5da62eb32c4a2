"""A mute stops sinks from notifying people of a condition's or a device's alarms, until a given time."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from cluster.payloads.device_messages import station_name
from cluster.wire.frames import Facts
from cluster.wire.results import NAME_ATTRIBUTE, SCOPE_ATTRIBUTE, reserved_names

CACHED_S: Final = 0.2
"""How long a sink uses a list of mutes. `Admin.mute` waits as long, so the mute is in force when it returns."""

_KEY_NAMES = {name for name in reserved_names("") if name.startswith("key")}


class Mute(msgspec.Struct, frozen=True):
    """Covers the alarms that have both this condition and this device. Times are Unix seconds."""

    id: str
    condition: str
    """The condition's name, or "" for any."""
    device: dict[str, bool | int | float | str]
    """The attribute values that identify the device, or {} for any."""
    until_s: float
    by: str = ""
    note: str = ""
    scope: str = "all"
    """Identifies what the muting user may receive (`scope_of`)."""
    from_s: float = 0.0

    def covers(self, attributes: Mapping[str, Any]) -> bool:
        """Return whether the mute applies to the alarm with these attributes, whatever the time."""
        if self.condition not in ("", attributes.get(NAME_ATTRIBUTE)):
            return False
        if any(_as_name(attributes.get(name)) != _as_name(value) for name, value in self.device.items()):
            return False
        if self.scope in ("all", attributes.get(SCOPE_ATTRIBUTE)):
            return True
        # An alarm about many tenants has the attributes of one tenant's reading. Only its key shows whose it is.
        key = {_as_name(attributes[name]) for name in _KEY_NAMES & attributes.keys()}
        return bool(self.device) and key.issuperset(map(_as_name, self.device.values()))


class HeldAlarm(msgspec.Struct, array_like=True):
    """The notification that started a muted alarm, which a sink has taken from its queue and has yet to send."""

    run: tuple[str, int, int]
    """The publisher, its instance, and the acceptance time in Unix microseconds."""
    sequence: int
    payload: bytes
    facts: Facts | None
    may_be_sent: bool = False
    """Whether the destination may have the start already, so that it must get the end."""


class MuteState(msgspec.Struct):
    """The coordinator's reply to every request about mutes."""

    mutes: list[Mute] = []
    is_full: bool = False
    """Whether there is no space for more held alarms."""
    held: dict[str, HeldAlarm] = {}
    """The held alarms of the sink that has asked for them."""


def muted_until(mutes: Iterable[Mute], result_attributes: Mapping[str, Any], now_s: float) -> float | None:
    """Return when the last mute that covers an alarm ends, or None if the alarm is not muted."""
    return max((one.until_s for one in mutes if one.until_s > now_s and one.covers(result_attributes)), default=None)


def _as_name(value: object) -> object:
    """Convert a value like a device's name, so that "28" from a form or a command line equals the number 28."""
    return station_name(value) or value
