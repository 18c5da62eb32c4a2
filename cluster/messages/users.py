"""Messages that distribute users and permissions from the coordinator to the connection points."""

from typing import NamedTuple

from cluster.messages.base import Message


class ClientCertificate(NamedTuple):
    """What a client's verified TLS certificate depends on."""

    setting: str  # of the port's files
    authority: bytes  # the one in `client_ca` at which its chain ends; empty after a resumed handshake
    ids: tuple[bytes, ...]  # its own, and those of its intermediate authorities
    ends_ms: int  # in Unix milliseconds


class Users(Message, frozen=True, array_like=True, tag=95, gc=False):
    """Coordinator to connection points: the current users and roles, sent before accepting clients and on changes."""

    version: int
    """Increases with each change. 0 means that there are no users, and therefore no access control."""
    document: bytes
    """The users and roles, encoded by `cluster/users/document.py`. Empty if there is no access control."""


class UsersInForce(Message, frozen=True, array_like=True, tag=96, gc=False):
    """Connection point to coordinator: this version of the users is enforced.

    That covers all its clients, their queued notifications in memory and on disk, and their subscriptions at the
    matchers.
    """

    version: int


class PasswordsVerified(Message, frozen=True, array_like=True, tag=197, gc=False):
    """Between connection points and the coordinator: these passwords have passed their slow check."""

    fingerprints: list[bytes]
    """HMACs of a user name, a password and its stored hash. They are fast to compute, so they are never stored."""


UsersMessage = Users | UsersInForce | PasswordsVerified
