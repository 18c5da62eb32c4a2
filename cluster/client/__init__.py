"""The Python SDK: publish, subscribe, reconnect. In reading order:

    client           Client and connect, for programs with an event loop
    blocking         the same for programs without one: connect_sync
    loop_thread      the thread in which that client runs
    base             what publisher and subscriber have in common
    publisher        what a Client does to publish
    progress         one call of `publish_many`
    subscriber       what a Client does to subscribe
    signatures       which keywords of `subscribe` go together, for editors and type checkers
    definer          what a Client does to define conditions
    streams          what the application reads
    notification     one notification, as the application sees it

    connection       keeps a client connected, over one link after the other
    link             one connection
    address          where the connection points are
    tls              whom the client trusts, and the certificate that it shows
    credentials      who logs in, and the secret for it
    notices          what is said in the log

    protocol         the half without sockets and clocks: bytes in, outcomes and bytes out
    outcomes         what has happened on a connection, for those who act
    publishing       publications that are numbered, within the window, and kept until acknowledged
    requests         subscriptions, and requests without an answer
    delivery         notifications on their way from frames to streams
    inbox            what one stream has yet to hand out
    columns          the notifications of one frame
    durable          what only the streams of a durable session do
    positions        its acknowledgements: what has come, and what the application is done with
    served           which valid publications a subscription has got
    unread           streams that nobody reads
    move             the former connection, while the client changes its connection point

    attributes       what may be published, and its bytes
    filters          a filter in any spelling -> the text that is sent

It needs msgspec and the standard library, no more.

Measured on one core of the 2-core development machine, against a connection point that only acknowledges, in the same
process: `publish_many` of six attributes 430,000 to 720,000 publications/s, `publish(ack="none")` 310,000; `async for`
1,200,000 notifications/s, 790,000 with the attributes read.
"""

from __future__ import annotations

from cluster.client.address import Connector
from cluster.client.attributes import Limits, Value
from cluster.client.blocking import (
    BlockingClient,
    BlockingStream,
    BlockingSubscription,
    BlockingSubscriptionGroup,
    connect_sync,
)
from cluster.client.client import Client, connect
from cluster.client.credentials import Password
from cluster.client.notification import Notification
from cluster.client.publisher import Acknowledge
from cluster.client.streams import Notifications, Policy, Stream, Subscription, SubscriptionGroup
from cluster.client.tls import FilePath
from cluster.language.queue_policy import latest_per_key
from cluster.wire.frames import DefinedCondition

__all__ = [
    "Acknowledge",
    "BlockingClient",
    "BlockingStream",
    "BlockingSubscription",
    "BlockingSubscriptionGroup",
    "Client",
    "Connector",
    "DefinedCondition",
    "FilePath",
    "Limits",
    "Notification",
    "Notifications",
    "Password",
    "Policy",
    "Stream",
    "Subscription",
    "SubscriptionGroup",
    "Value",
    "connect",
    "connect_sync",
    "latest_per_key",
]
