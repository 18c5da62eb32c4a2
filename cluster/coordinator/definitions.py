"""The list of defined conditions, and who may change it. `conditions.py` has them run."""

from __future__ import annotations

from msgspec.structs import replace

from cluster.conditions.chains import check_sources
from cluster.conditions.definition import UNRESTRICTED
from cluster.config import Config
from cluster.coordinator.memory import CoordinatorMemory
from cluster.errors import NotPermittedError, RefusedError
from cluster.messages import ConditionReport, Definition
from cluster.messages.conditions import ConditionState
from cluster.users.document import UsersDocument, decode
from cluster.users.permission import EVERYTHING_ALLOWED, Permission


class DefinitionList:
    """Changes `memory.conditions`, and raises `memory.conditions_version` with each change.

    _users: the version of the users that was decoded last, and what it says.
    """

    def __init__(self, memory: CoordinatorMemory, config: Config) -> None:
        self._memory = memory
        self._config = config
        self._users = 0, UsersDocument()
        self.by_name = memory.conditions

    # Requests ----------------------------------------------------------------------------------------------------

    def define(self, wanted: Definition, *, replaces: bool) -> None:
        """Add a condition; one that is defined like this already keeps its state. Raises RefusedError."""
        permission = self._asker(wanted)
        if wanted.kind != "shared":
            permission.check_defines(wanted.name)
            users = self._document()
            is_guest = users is not None and wanted.user not in users.users
            wanted = replace(wanted, receives=permission.receives, role=wanted.role if is_guest else "")
        former = self.by_name.get(wanted.name)
        if former is not None and _is_same(former, wanted):
            if former.is_stopped:
                self._begin(former if former.kind == "configured" else wanted)
            return
        if former is None:
            self._check_room(permission)
        else:
            _check_not_configured(former)
            if not replaces:
                how = "under another permission" if former.receives != wanted.receives else f"as {former.text!r}"
                raise RefusedError(f"{wanted.name!r} is defined already, {how}; replace or remove it", code="exists")
        check_sources(wanted, {one.name: one for one in self.by_name.values() if _may_read(permission, one)})
        if wanted.of:
            check_sources(wanted, self.by_name)  # a circle may lead through conditions that the user may not read
        self._begin(wanted)

    def remove(self, asked: Definition) -> list[Definition]:
        """Remove the condition of this name; return it, or nothing if there is none. Raises RefusedError."""
        self._asker(asked).check_defines(asked.name)
        former = self.by_name.get(asked.name)
        if former is None:
            return []
        _check_not_configured(former)
        takers = sorted(one.name for one in self.by_name.values() if asked.name in one.of)
        if takers:
            reason = f"the results of {asked.name!r} are taken by {', '.join(map(repr, takers))}; remove that first"
            raise RefusedError(reason, code="in_use")
        self.discard(asked.name)
        return [former]

    def listed(self, asked: Definition) -> list[Definition]:
        """Return the conditions that a user may know of, by name: all if it may change all, else its own."""
        permission = self._asker(asked)
        known = sorted(self.by_name.values(), key=lambda one: one.name)
        return [one for one in known if permission.defines == "all" or one.user == permission.user]

    def _asker(self, asked: Definition) -> Permission:
        permission = self._permission(asked)
        if permission is None:
            raise RefusedError("permission: this user may not be here any more", code=NotPermittedError.code)
        return permission

    def _check_room(self, permission: Permission) -> None:
        most = self._config.folding.conditions
        if len(self.by_name) >= most:
            reason = f"the cluster has {most} conditions and shared rules, as many as folding.conditions allows"
            raise RefusedError(reason, code="too_many", limit=most)
        user, own = permission.user, permission.limits.conditions
        if own is not None and sum(one.user == user for one in self.by_name.values()) >= own:
            reason = f"user {user!r} has {own} conditions and shared rules, as many as its role allows"
            raise RefusedError(reason, code="too_many", limit=own)

    # What else changes the list ----------------------------------------------------------------------------------

    def configure(self) -> None:
        """Make the configured conditions those of the configuration; unchanged ones keep their state."""
        for former in list(self.by_name.values()):
            if former.kind == "configured" and former.name not in self._config.conditions:
                self.discard(former.name)
        for name in self._config.conditions:
            wanted, known = self._config.definition(name), self.by_name.get(name)
            if known is None or not _is_same(known, wanted) or known.is_stopped:
                self._begin(wanted)
            elif known.kind != "configured":
                self._put(replace(known, kind="configured", user="", role=""))

    def follow_users(self) -> None:
        """Let each condition see what its definer may receive now: it begins anew, pauses, or is removed."""
        for one in [one for one in self.by_name.values() if one.user and one.kind == "defined"]:
            permission, users = self._permission(one), self._document()
            if permission is None and users is not None and one.user not in users.users:
                self.discard(one.name)
            elif permission is None or not permission.may_define(one.name) or permission.receives == "none":
                if one.state != "paused":
                    self._begin(one, "paused", f"user {one.user!r} is disabled, or its role does not allow this")
            elif one.state == "paused" or one.receives != permission.receives:
                self._begin(replace(one, receives=permission.receives))

    def reported(self, report: ConditionReport) -> None:
        """Take what has become of a condition."""
        one = self.by_name.get(report.name)
        if one is None or one.generation != report.generation:
            return
        if report.outcome == "failed":
            self._begin(one, "failed", report.reason)
        elif report.outcome == "lost":
            self._begin(one)
        elif one.state == "starting":
            self._put(replace(one, state="running"))

    def discard(self, name: str) -> None:
        """Remove a condition without any check."""
        del self.by_name[name]
        self._memory.conditions_version += 1

    def _begin(self, definition: Definition, state: ConditionState = "starting", reason: str = "") -> None:
        """Put a definition into the list as a new generation; the state and results of the former one are discarded."""
        former = self.by_name.get(definition.name)
        restarted = former is not None and (former.restarted or former.state == "running")
        generation = self._memory.conditions_version + 1
        self._put(replace(definition, generation=generation, restarted=restarted, state=state, reason=reason))

    def _put(self, definition: Definition) -> None:
        self.by_name[definition.name] = definition
        self._memory.conditions_version += 1

    # Users -------------------------------------------------------------------------------------------------------

    def _document(self) -> UsersDocument | None:
        """Return who the users are; None without users."""
        users = self._memory.users
        if users is None or not users.document:
            return None
        if self._users[0] != users.version:
            self._users = users.version, decode(users.document)
        return self._users[1]

    def _permission(self, definition: Definition) -> Permission | None:
        """Return what the user of a definition may do now; None if it is disabled or removed.

        A user of a token or a directory has no entry, and keeps the role with which it has defined the condition.
        """
        users = self._document()
        if users is None or not definition.user:
            return EVERYTHING_ALLOWED
        entry = users.users.get(definition.user)
        if entry is not None:
            role = "" if entry.disabled else entry.role
        else:
            role = definition.role if users.tokens is not None or users.hook is not None else ""
        return Permission(definition.user, role, users.roles[role]) if role in users.roles else None


def _is_same(one: Definition, other: Definition) -> bool:
    return (one.text, one.of, one.receives) == (other.text, other.of, other.receives)


def _may_read(permission: Permission, source: Definition) -> bool:
    """Tell whether a user's condition may take the results of another: only if the user may receive all it sees."""
    return permission.receives in (UNRESTRICTED, source.receives)


def _check_not_configured(definition: Definition) -> None:
    if definition.kind == "configured":
        reason = f"{definition.name!r} stands in the cluster's configuration, and is changed or removed there"
        raise RefusedError(reason, code="configured")
