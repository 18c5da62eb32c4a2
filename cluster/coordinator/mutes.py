"""Keeps the mutes, and the alarms that sinks hold because of them, in the coordinator's stored state.

A *mute* suspends the sending of some alarms for a time. Its *scope* identifies what its author may receive.
"""

import msgspec
from msgspec.structs import replace

from cluster.conditions.definition import UNRESTRICTED, check_device, scope_of
from cluster.conditions.mutes import HeldAlarm, Mute, MuteLogin, MuteState, Subject
from cluster.conditions.subjects import subject_of
from cluster.coordinator.shared import SharedState
from cluster.coordinator.stored_state import StoredState
from cluster.errors import RefusedError
from cluster.users.gate import Gate

MUTES_MAX = 2000
SCOPE_MUTES_MAX = 100
"""Maximum mutes of the restricted users with one permission. All restricted users together may take half the mutes."""
ENDED_KEPT = 500
"""How many mutes are kept after their end. A sink that is further behind sends the alarms that earlier ones covered."""
NOTE_CHARACTERS = 500
DAYS_MAX = 366
HELD_BYTES = 4 << 20
"""The space for the held alarms of all sinks. It is small, because the stored state is always written whole."""


class MuteRequest(msgspec.Struct):
    add: Mute | None = None
    remove: str | None = None  # the id of a mute
    at_s: float = 0.0  # the Unix time of `remove`
    sink: str = ""
    """A sink's client id. Without `changes`, the reply has the sink's held alarms."""
    changes: dict[str, HeldAlarm | None] = {}  # the sink's held alarms to store, by name; None deletes one


class MuteKeeper:
    def __init__(self, shared: SharedState) -> None:
        self._shared = shared
        self._gate = Gate()
        self._update_is_full()

    def answer(self, arguments: bytes) -> MuteState:
        """Serve a MuteRequest. Raises RefusedError or msgspec.DecodeError."""
        request, stored = msgspec.json.decode(arguments, type=MuteRequest), self._shared.stored
        held = stored.held_alarms.get(request.sink, {})
        if request.add is not None:
            self._add(request.add)
        elif request.remove is not None:
            if all(one.id != request.remove or not one.is_in_force(request.at_s) for one in stored.mutes):
                raise RefusedError(
                    f"there is no mute {request.remove!r}; `kittiwake alarm mutes` lists them", code="unknown"
                )
            stored.mutes = [
                replace(one, until_s=request.at_s) if one.id == request.remove else one for one in stored.mutes
            ]
        elif request.changes:
            stored.held_alarms[request.sink] = {name: one for name, one in (held | request.changes).items() if one}
            self._update_is_full()
        else:
            return MuteState(stored.mutes, self._is_full, held, self._subjects(), self._shared.device_key)
        self._shared.persist()
        return MuteState(stored.mutes, self._is_full)

    def _subjects(self) -> dict[str, Subject]:
        stored = self._shared.stored
        if not any(one.device for one in stored.mutes):
            return {}
        return {one.name: subject_of(one.text) for one in stored.conditions.values() if one.kind != "shared"}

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
        if new.login and new.login.user and stored.users:  # the console may not know of a change yet
            if self._gate.version != stored.users.version:
                self._gate.install(stored.users)
            if not _is_allowed(new, new.login, self._gate):
                raise RefusedError("this user's permission has just changed; log in again", code="mute")
        others = [_superseded(one, new) for one in stored.mutes if one.id != new.id]  # a request can be repeated
        mutes = [one for one in others if one.is_in_force(new.from_s)]
        ended = sorted((one for one in others if not one.is_in_force(new.from_s)), key=_known_in_force_s)
        restricted = [one.scope for one in mutes if one.scope != UNRESTRICTED]
        is_quota_used = len(restricted) >= MUTES_MAX / 2 or restricted.count(new.scope) >= SCOPE_MUTES_MAX
        if len(mutes) >= MUTES_MAX or (new.scope != UNRESTRICTED and is_quota_used):
            raise RefusedError(
                "there are too many mutes; end some, or mute a condition instead of its devices", code="too_many"
            )
        stored.mutes = [*ended[-ENDED_KEPT:], *mutes, new]


def _superseded(former: Mute, new: Mute) -> Mute:
    """Return a mute as it is after a new one was set. A replaced mute ends when the new one begins, without a gap."""
    is_replaced = former.is_in_force(new.from_s) and new.replaces(former)
    return replace(former, until_s=new.from_s) if is_replaced else former


def _known_in_force_s(ended: Mute) -> float:
    """Return the latest time at which a mute is known to have been in force. That of a removal is not recorded."""
    return ended.until_s if ended.last_generation is None else ended.from_s


def end_orphaned_mutes(stored: StoredState) -> None:
    """End the mutes whose condition no longer exists. Call it before a removal is persisted, so both are one write."""

    def is_orphaned(mute: Mute) -> bool:
        return bool(mute.condition) and mute.condition not in stored.conditions and mute.last_generation is None

    version = stored.conditions_version
    stored.mutes = [replace(one, last_generation=version) if is_orphaned(one) else one for one in stored.mutes]


def revoke_mutes(stored: StoredState) -> list[str]:
    """Delete the mutes that their authors may no longer set, and return a warning for each such user."""
    if stored.users is None or all(one.login == MuteLogin() for one in stored.mutes):
        return []
    gate, kept, revoked = Gate(), [], set()
    gate.install(stored.users)
    for one in stored.mutes:
        login = one.login or _presumed_login(one, gate)
        if not login.user or _is_allowed(one, login, gate):
            kept.append(replace(one, login=login))
        else:
            revoked.add(login.user)
    stored.mutes = kept
    return [f"the mutes of {user} have ended with the permission that allowed them" for user in sorted(revoked)]


def _is_allowed(mute: Mute, login: MuteLogin, gate: Gate) -> bool:
    permission = gate.permission(login.user, login.guest, "console")
    if permission is None or gate.has_removed(login.user, login.identity):
        return False
    return permission.acknowledges and scope_of(permission.receives) in (UNRESTRICTED, mute.scope)


def _presumed_login(mute: Mute, gate: Gate) -> MuteLogin:
    """Return the login of an older mute. Its `by` is a user's name if the console has set it, and else any text."""
    permission = None if gate.is_open else gate.permission(mute.by, None, "console")
    login = MuteLogin(mute.by, permission.identity if permission else "")
    if mute.scope == UNRESTRICTED:
        is_user = permission is not None and _is_allowed(mute, login, gate)
    else:
        is_user = permission is not None or gate.has_removed(mute.by, "")  # otherwise it may be a guest
    return login if is_user else MuteLogin()
