"""Converts the logins and ACLs of Mosquitto's listeners to Kittiwake users and roles.

With `per_listener_settings`, one name can have a different password and ACL on each listener, but a Kittiwake user has
one password and one role. Such a user gets its first ACL, and may use only the listeners that granted at least as much.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from actors.tools.mosquitto.acl import Acl, parse_acl
from actors.tools.mosquitto.listeners import Converted
from actors.tools.mosquitto.passwords import Password, parse_passwords
from actors.tools.mosquitto.source import Line, Report, find_file, read_lines
from actors.tools.mosquitto.topic_filters import Grant, role_filter
from cluster.errors import FilterError
from cluster.language.limits import DEFAULT_LIMITS
from cluster.users.document import Certificates, Limits, Role, User, UsersDocument
from cluster.users.names import is_topic_level, user_name_error
from cluster.users.permission import is_personal
from cluster.users.template import ALL, NONE, check

LIMITS: Final = Limits(
    subscriptions=None,
    conjunctions=DEFAULT_LIMITS.conjunctions,
    filter_ms_per_s=None,
    connections=None,
    durable_sessions=None,
    valid_publications=None,
    filter_bytes=None,
)
"""The limits of imported roles. Mosquitto has no quotas per user, and a long ACL needs many conjunctions."""
LONG_ACL_LIMITS: Final = msgspec.structs.replace(LIMITS, conjunctions=8 * DEFAULT_LIMITS.conjunctions)
"""Higher limits for an imported role with a very long ACL, which also needs a higher `filters.conjunctions`."""


class Rights(NamedTuple):
    """The filters of a role."""

    publish: str
    receive: str


UNRESTRICTED: Final = Rights(ALL, ALL)
NO_ACCESS: Final = Rights(NONE, NONE)


class Login(NamedTuple):
    """How one user logs in on one listener. `hashed` is None for a login by certificate."""

    listener: str
    line: Line
    hashed: str | None
    rights: Rights


class _Names:
    """Makes names unique by appending `-2`, `-3` and so on."""

    def __init__(self, taken: Iterable[str] = ()) -> None:
        self._uses = Counter(taken)

    def unused(self, wanted: str) -> str:
        name = wanted
        while name in self._uses:
            self._uses[wanted] += 1
            name = f"{wanted}-{self._uses[wanted]}"
        self._uses[name] = 1
        return name


class UserConverter:
    """Reads the password and ACL files of the listeners. Raises ConfigError if a file is unreadable or malformed."""

    def __init__(self, listeners: list[Converted], folder: Path, report: Report) -> None:
        self._listeners = listeners
        self._report = report
        self._passwords: dict[str, dict[str, Password]] = {}  # by listener, then by user
        self._acls: dict[str, Acl] = {}  # by listener
        for one in listeners:
            if (line := one.source.options.get("password_file")) is not None:
                self._passwords[one.name] = parse_passwords(read_lines(find_file(line, folder, report), line), report)
            if (line := one.source.options.get("acl_file")) is not None:
                self._acls[one.name] = parse_acl(read_lines(find_file(line, folder, report), line), report)
        self._roles: dict[Rights, str] = {}
        self._role_names = _Names()
        self._known_rights: dict[tuple[str, str | None], Rights] = {}  # by listener and user
        self._filters: dict[object, str] = {}  # the text of the filter for each tuple of grants
        self._long_filters: set[str] = set()  # those that need LONG_ACL_LIMITS

    def convert(self) -> UsersDocument | None:
        """Return the users and roles, or None if every client may do everything."""
        if all(map(self._is_open, self._listeners)):
            for one in self._listeners:
                self._report.add("unsafe", one.source.line, f"everybody who reaches {one.name} may do everything")
            return None
        users = {name: self._user(name, logins) for name, logins in self._logins().items()}
        for acl in self._acls.values():
            for name, line in acl.user_lines.items():
                if name not in users:
                    self._report.add("not converted", line, f"user {name[:64]!r} has no password that was converted")
        users |= self._anonymous_users(_Names(list(users)))
        certificates = self._certificates()
        if not users and certificates is None:
            self._report.add("changed", self._listeners[0].source.line, "nobody can log in; run `kittiwake user add`")
            users["nobody"] = User(role=self._role(NO_ACCESS, ""), disabled=True)
        roles = {}
        for rights, name in self._roles.items():
            limits = LIMITS if self._long_filters.isdisjoint(rights) else LONG_ACL_LIMITS
            roles[name] = Role(publish=rights.publish, receive=rights.receive, limits=limits)
            if is_personal(rights.receive):  # Mosquitto's users share their `$share` groups too
                roles[name] = msgspec.structs.replace(roles[name], share_within="role")
        return UsersDocument(roles, users, certificates=certificates)

    def _is_open(self, listener: Converted) -> bool:
        is_restricted = listener.name in self._passwords or listener.name in self._acls or listener.source.has_plugin
        return listener.source.allows_anonymous and not is_restricted and not listener.uses_identity

    def _rights(self, listener: Converted, user: str | None) -> Rights:
        """Return what a user may publish and receive on a listener.

        `user` is None for an anonymous client, and "" for any user who has no section in the ACL file.
        """
        acl = self._acls.get(listener.name)
        if acl is None:
            return NO_ACCESS if listener.source.has_plugin else UNRESTRICTED
        if user and user not in acl.users and is_topic_level(user):
            user = ""  # only the patterns apply, so all such users have the same filters
        if (key := (listener.name, user)) not in self._known_rights:
            client_is_user = listener.source.is_set("use_username_as_clientid")
            grants = (acl.grants(user, access, client_is_user=client_is_user) for access in ("write", "read"))
            self._known_rights[key] = Rights(*(self._filter(tuple(one)) for one in grants))
        return self._known_rights[key]

    def _filter(self, grants: tuple[Grant, ...]) -> str:
        if grants not in self._filters:
            text = self._filters[grants] = role_filter(grants, LONG_ACL_LIMITS.role_conjunctions, self._report)
            try:
                check(text, LIMITS.role_conjunctions)
            except FilterError:
                self._long_filters.add(text)
                reason = f"filters.conjunctions is raised to {LONG_ACL_LIMITS.conjunctions}"
                self._report.add("changed", grants[0].line, f"{reason}, because this ACL is long")
        return self._filters[grants]

    def _role(self, rights: Rights, wanted: str) -> str:
        """Return the name of the role with these rights. If there is none, create one that is named after `wanted`."""
        if rights not in self._roles:
            name = {UNRESTRICTED: "unrestricted", NO_ACCESS: "no-access"}.get(rights, wanted)
            self._roles[rights] = self._role_names.unused(re.sub(r"[^A-Za-z0-9._-]+", "-", name)[:56])
        return self._roles[rights]

    def _logins(self) -> dict[str, list[Login]]:
        logins: dict[str, list[Login]] = defaultdict(list)
        by_certificate = [one for one in self._listeners if one.uses_identity]
        for one in self._listeners:
            for name, password in ({} if one.uses_identity else self._passwords.get(one.name, {})).items():
                logins[name].append(Login(one.name, password.line, password.hashed, self._rights(one, name)))
        # Every listed user needs a certificate login, because the `certificates` section admits only unlisted names.
        sections = [name for one in by_certificate for name in self._acls.get(one.name, Acl()).users]
        for name in dict.fromkeys([*logins, *(name for name in sections if not user_name_error(name))]):
            logins[name] += [Login(one.name, one.source.line, None, self._rights(one, name)) for one in by_certificate]
        return logins

    def _user(self, name: str, logins: list[Login]) -> User:
        rights = next((one.rights for one in logins if one.rights not in (UNRESTRICTED, NO_ACCESS)), logins[0].rights)
        hashed = next((one.hashed for one in logins if one.hashed and one.rights in (rights, UNRESTRICTED)), None)
        kept = []
        for one in logins:
            if one.rights not in (rights, UNRESTRICTED) or one.hashed not in (hashed, None):
                reason = "its password or ACL differs between listeners"
                self._report.add("not converted", one.line, f"user {name!r} cannot use {one.listener}: {reason}")
                continue
            kept.append(one)
            if one.rights != rights:
                self._report.add("changed", one.line, f"the ACL of user {name!r} now also applies on {one.listener}")
        has_section = any(acl.users.get(name) for acl in self._acls.values())
        return User(
            role=self._role(rights, f"acl-{name}" if has_section or "/" in name else "acl-patterns"),
            secrets=() if hashed is None else (hashed,),
            certificate=name if any(one.hashed is None for one in kept) else None,
            listeners=() if len(kept) == len(self._listeners) else tuple(one.listener for one in kept),
        )

    def _anonymous_users(self, user_names: _Names) -> dict[str, User]:
        groups: dict[tuple[Rights, bool], list[str]] = defaultdict(list)  # listeners by rights and `_is_open`
        for listener in self._listeners:
            source = listener.source
            if not source.allows_anonymous or listener.uses_identity:
                continue
            options = source.options
            line = options.get("listener_allow_anonymous") or options.get("allow_anonymous") or source.line
            if listener.name in self._acls and listener.name not in self._passwords:
                reason = "without a password_file, any client could claim any user name"
                effect = f"{listener.name} now refuses clients that send a name"
                self._report.add("not converted", line, f"{reason}; {effect}")
            if source.is_set("use_username_as_clientid") and not self._is_open(listener):
                continue  # Mosquitto refuses clients without a user name
            groups[self._rights(listener, None), self._is_open(listener)].append(listener.name)
            self._report.add("unsafe", line, f"clients connect to {listener.name} without a login")
        users: dict[str, User] = {}
        for (rights, is_open), names in groups.items():
            role = self._role(rights, "acl-anonymous")
            user = User(role=role, anonymous="any-name" if is_open else True, listeners=tuple(names))
            users[user_names.unused("anonymous")] = user
        return users

    def _certificates(self) -> Certificates | None:
        listeners = [(one, self._rights(one, "")) for one in self._listeners if one.uses_identity]
        if not listeners:
            return None
        first, rights = listeners[0]
        for one, other in listeners:
            if other != rights:
                reason = f"its ACL patterns differ from those of {first.name}"
                self._report.add("not converted", one.source.line, f"{one.name} admits only listed users: {reason}")
        names = tuple(one.name for one, other in listeners if other == rights)
        return Certificates(role=self._role(rights, "acl-patterns"), listeners=names)
