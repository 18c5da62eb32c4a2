"""Logs each change to users, roles, conditions, sessions and the cluster's size once, with who made it.

After each event, the state is compared with what was last logged, so no way of making a change can miss the log, and
a repeated request adds nothing. Names are quoted with `repr`. Of users and roles, only the names of the changed keys
are logged, because their values can be secret.
"""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from itertools import batched
from typing import Final

from msgspec import DecodeError, Struct, json
from msgspec.structs import replace

from cluster.coordinator.shared import SharedState
from cluster.coordinator.stored_state import Operation
from cluster.coordinator.target import PLURALS
from cluster.messages import Definition, OperatorRequest, Users
from cluster.messages.operators import ClientsEnded, EndClients, logged_change
from cluster.users.document import GUESTS, User, UsersDocument, decode
from cluster.users.missing import is_banned, kept_until, named

CLUSTER: Final = "the cluster"
CHANGES_PER_LINE: Final = 50
REPEAT_MS: Final = 3000
"""For this long, a further batch or a repeated request is not logged again, unless the former has succeeded."""


def log_change(shared: SharedState, by: str, change: str) -> None:
    """Log a change that `ChangeLog` cannot see in the state."""
    shared.out.append(logged_change(by, change))


class ChangeLog:
    """Create it before a start discards the stored users, so that edits made during the stop are logged too."""

    def __init__(self, shared: SharedState) -> None:
        self._shared = shared
        stored = shared.stored
        self._users = stored.users
        self._conditions_version, self._conditions = stored.conditions_version, dict(stored.conditions)
        self._operation = stored.operation
        self._draining = list(stored.draining)
        self._announced_ms: dict[tuple[str, EndClients], int] = {}  # when each author last made each request

    def record(self, by: str, operations: Sequence[Operation]) -> None:
        """Log what has changed since the last call."""
        stored, changes = self._shared.stored, list[str]()
        if stored.users is not self._users and stored.users is not None:
            try:
                changes += _users_changes(_decoded(self._users), _decoded(stored.users))
            except DecodeError:  # a list that another release has written must not stop the coordinator
                changes.append("replaced the users")
            self._users = stored.users
        if stored.conditions_version != self._conditions_version:
            changes += _condition_changes(self._conditions, stored.conditions)
            self._conditions_version, self._conditions = stored.conditions_version, dict(stored.conditions)
        if stored.draining != self._draining:
            changes += [f"draining the Ray node {one!r}" for one in stored.draining if one not in self._draining]
            changes += [f"ended the drain of {one!r}" for one in self._draining if one not in stored.draining]
            self._draining = list(stored.draining)
        if stored.operation != self._operation:
            changes += [_describe_operation(one) for one in operations if one.number > self._operation]
            self._operation = stored.operation
        for line in batched(changes, CHANGES_PER_LINE):
            log_change(self._shared, by, "; ".join(line))

    def forwarding(self, request: OperatorRequest) -> None:
        """Log a deletion or a disconnect before it begins. The connection points log its result."""
        if request.command == "end_clients":
            with contextlib.suppress(DecodeError):  # the request is refused
                ending = json.decode(request.arguments, type=EndClients)
                if ending.action == "delete" or (ending.action == "disconnect" and not ending.is_prefix):
                    self._announce(request.by, replace(ending, after="", only=()))  # all batches are one request

    def _announce(self, by: str, request: EndClients) -> None:
        since_ms = self._shared.now_ms - REPEAT_MS
        self._announced_ms = {key: at_ms for key, at_ms in self._announced_ms.items() if at_ms > since_ms}
        if (by, request) not in self._announced_ms:
            if request.is_prefix:
                act = f"deleting the {'offline sessions' if request.offline else 'sessions'} whose id begins with"
            else:
                act = "deleting the session" if request.action == "delete" else "disconnecting the client"
            log_change(self._shared, by, f"{act} {request.client_id!r}")
        self._announced_ms[by, request] = self._shared.now_ms

    def clients_ended(self, message: ClientsEnded) -> None:
        self._announced_ms.pop((message.by, message.request), None)


def _decoded(users: Users | None) -> UsersDocument:
    return decode(users.document) if users is not None and users.document else UsersDocument()


def _users_changes(before: UsersDocument, after: UsersDocument) -> Iterator[str]:
    def logins(document: UsersDocument) -> dict[str, Struct]:
        return {key: one for key in ("tokens", "hook", "certificates") if (one := getattr(document, key)) is not None}

    def with_role(document: UsersDocument) -> dict[str, User]:
        return {name: one for name, one in document.users.items() if one.role and not kept_until(after.users.get(name))}

    yield from _entry_changes("role", before.roles, after.roles)
    yield from _lockout_changes(before, after)
    yield from _entry_changes("user", with_role(before), with_role(after))
    yield from _entry_changes("section", logins(before), logins(after))


def _lockout_changes(before: UsersDocument, after: UsersDocument) -> Iterator[str]:
    """Describe the changes of the entries without a role, which stand for bans and missing users."""
    for name, old in before.users.items():
        if old.role:
            continue
        new = after.users.get(name)
        if is_banned(old) and not is_banned(new):
            yield f"lifted the ban of {name!r}"
        is_back = after.has_guests if name == GUESTS else new and new.role
        if kept_until(old) and not (kept_until(new) or is_back):
            yield f"removed {named([name])} (missing until now)"
    for name, user in after.users.items():
        if (until := kept_until(user)) and until != kept_until(before.users.get(name)):
            yield f"locked out {named([name])} (missing; data kept until {until})"
        if is_banned(user) and not is_banned(before.users.get(name)):
            yield f"banned {name!r}"


def _entry_changes(kind: str, before: Mapping[str, Struct], after: Mapping[str, Struct]) -> Iterator[str]:
    yield from (f"removed the {kind} {name!r}" for name in before if name not in after)
    for name, new in after.items():
        if (old := before.get(name)) is None:
            details = f" ({_key(new, 'role')}{', disabled' * new.disabled})" if isinstance(new, User) else ""
            yield f"added the {kind} {name!r}{details}"
        elif old != new:
            keys = [_key(new, key) for key in new.__struct_fields__ if getattr(old, key) != getattr(new, key)]
            yield f"changed the {kind} {name!r} ({', '.join(keys)})"


def _key(entry: Struct, key: str) -> str:
    if key == "disabled":
        return "disabled" if getattr(entry, key) else "enabled"
    return f"role {getattr(entry, key)!r}" if key == "role" else key


def _condition_changes(before: Mapping[str, Definition], after: Mapping[str, Definition]) -> Iterator[str]:
    """Shared rules are left out: they are parts of subscriptions."""
    yield from (f"removed the condition {name!r}" for name, one in before.items() if name not in after and _is_own(one))
    for name, new in after.items():
        old = before.get(name)
        if old is not new and _is_own(new) and (old is None or old.revision != new.revision):
            yield f"{'defined' if old is None else 'changed'} the condition {name!r} as {new.text[:1000]!r}"


def _is_own(condition: Definition) -> bool:
    return condition.kind != "shared"


def _describe_operation(operation: Operation) -> str:
    sizes = []
    for name, layer in PLURALS.items():
        former, wanted = operation.former.get(layer, []), operation.wanted[layer]
        if len(former) != len(wanted):
            sizes.append(f"{name} from {len(former)} to {len(wanted)}")
        elif not operation.placement and (leaving := sorted(set(former) - set(wanted))):
            sizes.append(f"replacing {layer} {' and '.join(map(str, leaving))}")
    if operation.copies != operation.former_copies:
        sizes.append(f"matcher_copies from {operation.former_copies} to {operation.copies}")
    what = f"a {operation.placement}" if operation.placement else "to scale"
    details = ": ".join(filter(None, [", ".join(sizes), operation.cause])) or "the sizes stay"
    return f"starting {what} (operation {operation.number}): {details}"
