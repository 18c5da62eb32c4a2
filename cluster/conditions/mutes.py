"""A mute stops sinks from notifying people of a condition's or a device's alarms, until a given time.

`MuteState` decides whether an alarm is muted, for the console, sinks and phones. It considers what the alarm is about,
not which reading raised it, and when the alarm happened, not when a sink gets to it.

A mute ends with its condition. It still applies to the alarms that the removed condition has raised, because a sink
learns of their ends only later, and would send them all if the mute were simply deleted.
"""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from cluster.payloads.device_messages import PUBLISHER, station_name
from cluster.wire.frames import Facts
from cluster.wire.mqtt_state import GuestLogin
from cluster.wire.results import (
    NAME_ATTRIBUTE,
    PER_ATTRIBUTE,
    PER_SEPARATOR,
    SCOPE_ATTRIBUTE,
    device_named_by,
    reserved_names,
)

CACHED_S: Final = 0.2
"""How long a sink uses a list of mutes. `Admin.mute` waits as long, so the mute is in force when it returns."""

_KEY_NAMES = {name for name in reserved_names("") if name.startswith("key")}

Subject = tuple[str, ...]
"""The attributes that all readings behind one alarm have in common. Its others are those of the last reading.

PUBLISHER means that the key is, or may be, a client id.
"""


class MuteLogin(msgspec.Struct, frozen=True):
    """The console login that has set a mute. `user` is empty for the console key, the command and `Admin`."""

    user: str = ""
    identity: str = ""  # tells the user from a later one with the same name
    guest: GuestLogin | None = None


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
    exact: bool = False
    """Whether 28 and "28" are different devices. They always are for a restricted user."""
    login: MuteLogin | None = None
    """None in the mutes of releases up to 0.19."""
    last_generation: int | None = None
    """None while the condition exists. After its removal, a later condition of this name has a higher generation."""

    def is_in_force(self, now_s: float) -> bool:
        return self.until_s > now_s and self.last_generation is None

    def applies_to_generation(self, generation: int | None) -> bool:
        if self.last_generation is None:
            return True
        return generation is not None and generation <= self.last_generation

    def replaces(self, former: Mute) -> bool:
        """Return whether both mutes have the same target, and were set under the same permission."""
        if (self.condition, self.scope, self.device.keys()) != (former.condition, former.scope, former.device.keys()):
            return False
        return has_values(former.device, self.device, exact=self.exact or self.scope != "all")

    def covers(self, attributes: Mapping[str, Any], subject: Subject = (), device_key: str = "") -> bool:
        """Return whether the mute applies to the alarm with these attributes, whatever the time.

        Args:
            attributes: Those of the alarm's start, including the hidden ones.
            device_key: The attribute that names a device. All attributes of an alarm about one device are its own.
        """
        if self.condition not in ("", attributes.get(NAME_ATTRIBUTE)):
            return False
        if not has_values(attributes, self.device, exact=self.exact or self.scope != "all"):
            return False
        named = self.device.keys() - _KEY_NAMES
        # The result lists its key itself, in case its condition has been removed or replaced since.
        common = {*subject, *filter(None, str(attributes.get(PER_ATTRIBUTE, "")).split(PER_SEPARATOR))}
        if self.scope not in ("all", attributes.get(SCOPE_ATTRIBUTE)):
            return bool(self.device) and named <= common  # two tenants' devices can have the same name
        # A topic or a client id can be a gateway's, so it stands for the device only if it has the device's name.
        publisher = attributes.get("key_1", attributes.get("key"))  # `in_zone` adds a second part
        path = publisher if PUBLISHER in common else "topic" in common and attributes.get("topic")
        levels = str(path).split("/") if path else []
        common.update(name for name in (*named, device_key) if name in attributes and str(attributes[name]) in levels)
        return named <= common or device_key in common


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
    """Includes the latest that have ended, for a sink that is behind."""
    is_full: bool = False
    """Whether there is no space for more held alarms."""
    held: dict[str, HeldAlarm] = {}
    """The held alarms of the sink that has asked for them."""
    subjects: dict[str, Subject] = {}  # by condition
    device_key: str = ""

    def in_force(self, now_s: float) -> list[Mute]:
        return [one for one in self.mutes if one.is_in_force(now_s)]

    def unexpired(self, now_s: float) -> list[Mute]:
        """Return the mutes in force, and those that would be if their condition had not been removed."""
        return [one for one in self.mutes if one.until_s > now_s]

    def of_condition(self, name: str, now_s: float) -> list[Mute]:
        """Return the mutes that name a condition, and those for all conditions and all devices."""
        return [one for one in self.in_force(now_s) if one.condition == name or not (one.condition or one.device)]

    def condition_until(self, name: str, scope: str, now_s: float) -> float | None:
        """Return until when all alarms of a condition are muted, or None. `scope` is the condition's."""
        whole = (one for one in self.of_condition(name, now_s) if not one.device and one.scope in ("all", scope))
        return max((one.until_s for one in whole), default=None)

    def covering(
        self, start: Mapping[str, Any], since_s: float, subject: Subject = (), generation: int | None = None
    ) -> list[Mute]:
        """Return an alarm's mutes that had not ended by `since_s`.

        Args:
            subject: Only the rule of a sink needs it.
            generation: That of the condition which has raised the alarm, if it may have been removed since.
        """
        subject = subject or self.subjects.get(start.get(NAME_ATTRIBUTE, ""), ())
        candidates = (one for one in self.unexpired(since_s) if one.applies_to_generation(generation))
        return [one for one in candidates if one.covers(start, subject, self.device_key)]

    def until(self, start: Mapping[str, Any], now_s: float) -> float | None:
        """Return when an alarm's last mute ends, or None if the alarm is not muted."""
        return max((one.until_s for one in self.covering(start, now_s)), default=None)

    def was_muted(
        self, start: Mapping[str, Any], from_s: float, to_s: float, subject: Subject = (), generation: int | None = None
    ) -> bool:
        """Return whether an alarm was muted for a whole period, by one mute or by several that overlap."""
        reached_s = from_s
        for one in sorted(self.covering(start, from_s, subject, generation), key=lambda one: one.from_s):
            if one.from_s <= reached_s:
                reached_s = max(reached_s, one.until_s)
        return reached_s > max(from_s, to_s)


def has_values(attributes: Mapping[str, Any], device: Mapping[str, Any], *, exact: bool = False) -> bool:
    """Return whether the attributes include a device's values, of which "" is a missing one. See `Mute.exact`."""
    convert = _as_key if exact else _as_name
    own = {name: value for name in device if (value := attributes.get(name)) is not None}
    if len(own) < len(device) and (named := device_named_by(attributes)):
        # Such a result has its device's name in the key, whichever attribute or publisher has supplied it.
        attribute, name = named
        own = {attribute: name, PUBLISHER: name} | own
    return all(convert(own.get(name, "")) == convert(value) for name, value in device.items())


def _as_key(value: object) -> object:
    return value, type(value) is bool  # as in a rule's key, 1 equals 1.0 but not true


def _as_name(value: object) -> object:
    """Convert a value like a device's name, so that "28" from a form or a command line equals the number 28."""
    return station_name(value) or value
