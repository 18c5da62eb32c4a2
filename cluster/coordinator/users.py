"""Distributes the user list to the connection points, and tracks the version that each has applied.

The list comes from `kittiwake up`, `kittiwake user` or the store. It is persisted before it is distributed, so it
survives a coordinator failover, and a joining connection point receives the latest version before its first client.

A starting cluster refuses clients and does not scale until it receives the list, because the persisted list may be
older than the users file.
"""

import contextlib
from typing import Any

import msgspec

from cluster.coordinator.conditions import ConditionKeeper
from cluster.coordinator.mutes import revoke_mutes
from cluster.coordinator.records import State
from cluster.coordinator.roster import Roster
from cluster.coordinator.shared import SharedState
from cluster.coordinator.steps import Steps
from cluster.coordinator.target import TargetError
from cluster.health.verdict import Fault
from cluster.messages import CONNECTION_POINT, PasswordsVerified, Peer, Send, Users, UsersInForce
from cluster.users.document import decode
from cluster.users.missing import missing_users, named


class UsersRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The arguments of the `users` operator request. An empty request only queries the distribution status."""

    document: bytes | None = None
    """The encoded user list; empty for a cluster without authentication."""
    failed: str | None = None
    """The error from reading the users file. "" clears the previous error, and None keeps it."""
    revision: int | None = None
    """The revision of the user list in the store, which orders concurrent requests. None without a store."""


class UserDistribution:
    """Accepts new versions of the user list, and tracks their distribution."""

    def __init__(self, shared: SharedState, roster: Roster, conditions: ConditionKeeper, steps: Steps) -> None:
        self._shared = shared
        self._roster = roster
        self._conditions = conditions
        self._steps = steps
        self._revision = 0
        self._warnings: list[str] = []
        """What the latest change of the users has done to conditions and mutes."""
        self._missing: tuple[Users | None, dict[str, str]] = None, {}
        """A version of the user list, and the result of `missing` for it."""

    def answer(self, arguments: bytes) -> dict[str, Any]:
        """Serve the `users` operator request.

        Raises:
            TargetError: The request would disable authentication on a running cluster.
            msgspec.DecodeError: The arguments are malformed.
        """
        request = msgspec.json.decode(arguments or b"{}", type=UsersRequest)
        if request.revision is not None:
            if request.revision < self._revision:
                return self.state()
            self._revision = request.revision
        if request.failed is not None:
            self._shared.users_failed = request.failed
        if request.document is not None:
            self._warnings = []
            self._install(request.document)
            if self._warnings:
                return self.state() | {"condition_warnings": self._warnings}
        return self.state()

    def state(self) -> dict[str, Any]:
        """Return the latest version of the user list, and the connection points that have not applied it.

        The version is 0 without authentication, and None until a starting cluster receives the list. A dead connection
        point counts as waiting until it is replaced, because its durable sessions still have the old permissions.
        """
        shared = self._shared
        users = shared.stored.users
        version = None if users is None else users.version
        points = [
            (peer, record)
            for peer, record in sorted(shared.records.items())
            if peer.layer == CONNECTION_POINT
            and (record.accepts_clients or (shared.view is not None and shared.in_view(peer)))
        ]
        waiting = [str(peer) for peer, record in points if record.users_version < (version or 0)]
        return {
            "version": version,
            "connection_points": len(points),
            "waiting": waiting,
            "failed": shared.users_failed,
        }

    def missing(self) -> dict[str, str]:
        """Return when the data of each user who is missing from the users file are deleted."""
        if (users := self._shared.stored.users) is not self._missing[0]:
            self._missing = users, {}
            with contextlib.suppress(msgspec.DecodeError):  # no users, or a list that another release has written
                self._missing = users, missing_users(decode(users.document if users else b""))
        return self._missing[1]

    def missing_warnings(self) -> list[Fault]:
        if not (missing := self.missing()):
            return []
        names, first = named(sorted(missing, key=missing.__getitem__)), min(missing.values())
        text = f"missing from the users file: {names}; queues and conditions are kept until {first}"
        advice = "restore the entries, or delete the data now with `kittiwake user remove`"
        return [Fault("broker", "users", "problem", text, advice)]

    def in_force(self, peer: Peer, message: UsersInForce) -> None:
        """Record that a connection point has applied a version of the user list."""
        record = self._shared.records[peer]
        record.users_version = max(record.users_version, message.version)

    def verified(self, sender: Peer, message: PasswordsVerified) -> None:
        """Pass newly verified passwords on. A connection point that has no users yet gets all with its first list."""
        if new := self._shared.passwords.add(message.fingerprints):
            for peer, record in sorted(self._shared.records.items()):
                if record.users_sent and record.has_joined and peer != sender:
                    self._shared.out.append(Send(peer, PasswordsVerified(new)))

    def _install(self, document: bytes) -> None:
        shared = self._shared
        stored = shared.stored
        former = stored.users
        if former is not None and former.document == document:
            return
        if document:
            stored.users_version += 1
        elif former is not None:
            raise TargetError("this cluster has users; restart it to turn authentication off")
        stored.users = Users(stored.users_version if document else 0, document)
        self._warnings = self._conditions.users_changed() + revoke_mutes(stored)
        shared.persist()
        if former is None:  # the first list, for which a starting cluster has kept its clients out
            if shared.state is State.SERVING and shared.recovery is None:
                self._roster.open_to_clients(shared.current_view.connection_points)
                self._steps.advance()
            return
        for peer in shared.serving_connection_points():
            self._roster.send_users(peer)
