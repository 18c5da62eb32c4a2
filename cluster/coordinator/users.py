"""Hands the users to the connection points, and knows where which version holds.

The document with the users comes from `kittiwake up`, which reads the file, and from `kittiwake user`. It is on disk
before a connection point gets it: so a coordinator that takes over has it, and a connection point that joins meanwhile
gets the newest version before its first client.

A cluster that starts lets nobody in before it has been told who the users are: what is on disk may be older than the
file. That is `memory.users` being None.
"""

from __future__ import annotations

from typing import Any

import msgspec

from cluster.coordinator.conditions import ConditionKeeper
from cluster.coordinator.records import State
from cluster.coordinator.roster import Roster
from cluster.coordinator.shared import SharedState
from cluster.coordinator.target import TargetError
from cluster.messages import CONNECTION_POINT, Peer, Users, UsersInForce


class UsersRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The arguments of the operators' request `users`; without any it only asks how far the users are in force.

    document: the users, as the message `Users` has them; empty for a cluster without users.
    failed:   why the file with the users cannot be read; "" if it can. None says nothing about it.
    """

    document: bytes | None = None
    failed: str | None = None


class UserDistribution:
    """Takes new versions, and counts the connection points at which the newest one holds."""

    def __init__(self, shared: SharedState, roster: Roster, conditions: ConditionKeeper) -> None:
        self._shared = shared
        self._roster = roster
        self._conditions = conditions

    def answer(self, arguments: bytes) -> dict[str, Any]:
        """Answer an operator's request.

        Raises: msgspec.DecodeError for malformed arguments; TargetError if they would open a cluster that has users.
        """
        request = msgspec.json.decode(arguments or b"{}", type=UsersRequest)
        if request.failed is not None:
            self._shared.users_failed = request.failed
        if request.document is not None:
            self._install(request.document)
        return self.state()

    def state(self) -> dict[str, Any]:
        """Return the newest version, and the connection points at which it does not hold yet.

        version: 0 without users; None if the cluster has just started and was not told. A connection point that has
        died is waited for until another process has its place: its disk says what its durable sessions receive.
        """
        shared = self._shared
        users = shared.memory.users
        version = None if users is None else users.version
        points = [
            (peer, record)
            for peer, record in sorted(shared.records.items())
            if peer.layer == CONNECTION_POINT and (record.lets_in or (shared.view is not None and shared.in_view(peer)))
        ]
        waiting = [str(peer) for peer, record in points if record.users_version < (version or 0)]
        return {
            "version": version,
            "connection_points": len(points),
            "waiting": waiting,
            "failed": shared.users_failed,
        }

    def in_force(self, peer: Peer, message: UsersInForce) -> None:
        """Take note that a version holds at a connection point."""
        record = self._shared.records[peer]
        record.users_version = max(record.users_version, message.version)

    def _install(self, document: bytes) -> None:
        shared = self._shared
        memory = shared.memory
        former = memory.users
        if former is not None and former.document == document:
            return
        if document:
            memory.users_version += 1
        elif former is not None:
            raise TargetError("this cluster has users, and is not opened to everybody before it is started anew")
        memory.users = Users(memory.users_version if document else 0, document)
        self._conditions.users_changed()
        shared.remember()
        if former is None:
            if shared.state is State.SERVING and shared.recovery is None:
                self._roster.let_in(
                    [
                        slot
                        for slot in shared.in_force.connection_points
                        if not shared.records[Peer(CONNECTION_POINT, slot)].moving
                    ]
                )
            return
        for peer, record in sorted(shared.records.items()):
            if record.lets_in and record.join is not None:
                self._roster.send_users(peer)
