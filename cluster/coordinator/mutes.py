"""Keeps the mutes, and the alarms that sinks hold because of them, in the coordinator's stored state.

A *mute* suspends the sending of some alarms for a time. Its *scope* identifies what its author may receive.
"""

from __future__ import annotations

import msgspec

from cluster.conditions.definition import UNRESTRICTED, check_device
from cluster.conditions.mutes import HeldAlarm, Mute, MuteState
from cluster.coordinator.shared import SharedState
from cluster.errors import RefusedError

MUTES_MAX = 2000
SCOPE_MUTES_MAX = 100
"""Maximum mutes of the restricted users with one permission. All restricted users together may take half the mutes."""
NOTE_CHARACTERS = 500
DAYS_MAX = 366
HELD_BYTES = 4 << 20
"""The space for the held alarms of all sinks. It is small, because the stored state is always written whole."""


class MuteRequest(msgspec.Struct):
    add: Mute | None = None
    remove: str | None = None  # the id of a mute
    sink: str = ""
    """A sink's client id. Without `changes`, the reply has the sink's held alarms."""
    changes: dict[str, HeldAlarm | None] = {}  # the sink's held alarms to store, by name; None deletes one


class MuteKeeper:
    def __init__(self, shared: SharedState) -> None:
        self._shared = shared
        self._update_is_full()

    def answer(self, arguments: bytes) -> MuteState:
        """Serve a MuteRequest. Raises RefusedError or msgspec.DecodeError."""
        request, stored = msgspec.json.decode(arguments, type=MuteRequest), self._shared.stored
        held = stored.held_alarms.get(request.sink, {})
        if request.add is not None:
            self._add(request.add)
        elif request.remove is not None:
            if all(one.id != request.remove for one in stored.mutes):
                raise RefusedError(
                    f"there is no mute {request.remove!r}; `kittiwake alarm mutes` lists them", code="unknown"
                )
            stored.mutes = [one for one in stored.mutes if one.id != request.remove]
        elif request.changes:
            stored.held_alarms[request.sink] = {name: one for name, one in (held | request.changes).items() if one}
            self._update_is_full()
        else:
            return MuteState(stored.mutes, self._is_full, held)
        self._shared.persist()
        return MuteState(stored.mutes, self._is_full)

    def prune(self, kept: list[str]) -> None:
        """Delete the held alarms of all sinks except those with these client ids."""
        stored = self._shared.stored
        for sink in stored.held_alarms.keys() - kept:
            del stored.held_alarms[sink]
            self._shared.persist()
        self._update_is_full()

    def _update_is_full(self) -> None:
        self._is_full = len(msgspec.msgpack.encode(self._shared.stored.held_alarms)) >= HELD_BYTES

    def _add(self, new: Mute) -> None:
        stored = self._shared.stored
        if new.device:
            check_device(new.device)
        if new.condition and new.condition not in stored.conditions:
            raise RefusedError(f"there is no condition {new.condition!r}", code="unknown")
        if not 0 < new.until_s - new.from_s <= DAYS_MAX * 86_400:
            raise RefusedError(f"a mute must end in the future, and within {DAYS_MAX} days", code="mute")
        if max(len(new.note), len(new.by)) > NOTE_CHARACTERS:
            raise RefusedError(f"a mute's note and author have at most {NOTE_CHARACTERS} characters each", code="mute")
        mutes = [one for one in stored.mutes if one.until_s > new.from_s]  # drop those that have ended
        restricted = [one.scope for one in mutes if one.scope != UNRESTRICTED]
        is_quota_used = len(restricted) >= MUTES_MAX / 2 or restricted.count(new.scope) >= SCOPE_MUTES_MAX
        if len(mutes) >= MUTES_MAX or (new.scope != UNRESTRICTED and is_quota_used):
            raise RefusedError(
                "there are too many mutes; end some, or mute a condition instead of its devices", code="too_many"
            )
        stored.mutes = [*mutes, new]
