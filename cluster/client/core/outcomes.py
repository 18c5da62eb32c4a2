"""The events that `ClientProtocol.receive` returns for the connection to act on."""

from dataclasses import dataclass

from cluster.client.core.inbox import Inbox
from cluster.client.core.publishing import Offer
from cluster.client.core.requests import Request
from cluster.wire.frames import Dropped, TokenRenewed, Welcome


@dataclass(frozen=True, slots=True)
class Opened:
    welcome: Welcome


@dataclass(frozen=True, slots=True)
class Arrived:
    inboxes: set[Inbox]


@dataclass(frozen=True, slots=True)
class Ended:
    """The connection has ended. `reconnect` says whether the client should try again."""

    code: str
    reason: str
    reconnect: bool
    address: str = ""
    """For a redirect, the address of the connection point that stores the durable session."""
    cluster: str = ""
    """For a referral to the partner cluster at `address`, the id of the referring cluster."""


@dataclass(frozen=True, slots=True)
class Moving:
    """The connection point is being removed, and asks the client to migrate to one of these addresses."""

    addresses: list[str]


@dataclass(frozen=True, slots=True)
class Restored:
    """During a migration, the new connection has restored all subscriptions."""


@dataclass(frozen=True, slots=True)
class Warned:
    """A warning from the broker about a subscription.

    The subscription does not receive everything that it asks for, or it skips readings.
    """

    number: int
    warning: str


Outcome = Opened | Arrived | Dropped | Ended | Moving | Restored | TokenRenewed | Warned | Offer | Request
