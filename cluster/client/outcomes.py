"""What has happened on a connection, as `ClientProtocol` tells it to whoever acts on it."""

from __future__ import annotations

from dataclasses import dataclass

from cluster.client.inbox import Inbox
from cluster.client.publishing import Offer
from cluster.client.requests import Request
from cluster.wire.frames import TokenRenewed, Welcome


@dataclass(frozen=True, slots=True)
class Opened:
    """The login succeeded."""

    welcome: Welcome


@dataclass(frozen=True, slots=True)
class Arrived:
    """Notifications have come for these inboxes."""

    inboxes: set[Inbox]


@dataclass(frozen=True, slots=True)
class Ended:
    """The connection is over; `reconnect` says whether the client should try another one."""

    code: str
    reason: str
    reconnect: bool
    address: str = ""
    """The connection point that has the durable session, if that is the reason; else empty."""


@dataclass(frozen=True, slots=True)
class Moving:
    """The connection point is about to leave, and asks the client to go on at one of these addresses."""

    addresses: list[str]


@dataclass(frozen=True, slots=True)
class Restored:
    """The client moves, and its new connection now holds every subscription that the former one holds."""


@dataclass(frozen=True, slots=True)
class Warned:
    """The broker has opened a subscription, which will not get something that it asks for."""

    number: int
    warning: str


Outcome = Opened | Arrived | Ended | Moving | Restored | TokenRenewed | Warned | Offer | Request
