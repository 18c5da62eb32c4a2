"""The Python SDK, which needs only msgspec, aiohappyeyeballs and the standard library.

The public API:

    client           Client and connect, for asyncio programs
    publisher        Client's publishing methods
    source           Client's method `advertise`, and sources that sleep until they are wanted
    subscriber       Client's subscribing methods
    definer          Client's methods for defined conditions
    zones            `in_zone`, the rule text for a set of zones
    discovery        the list of announced sources
    selecting        subscriptions that keep only some sources awake
    groups/          subscriptions that the members of a worker group share
    streams          the iterators over notifications
    events           connection events
    decoding         streams of the application's classes, and columns
    blocking         connect_sync and its client, for programs without an event loop
    blocking_source  the blocking version of a source

Its helpers:

    progress         the state of one `publish_many` call
    signatures       typed overloads for the rule keywords of `subscribe`
    filters          conversion of any filter form to the text that is sent
    loop_thread      the event loop thread of the blocking client
    calls            calls from other threads into that loop, with and without waiting
    threads          work that must stay out of the event loop, and support for gevent
    opening          the result of `subscribe`, for `await` or `async with`
    abandonment      closes a client that has no references
    notices          log messages

Networking:

    connection       reconnection, redirects, migration and token renewal
    channel          buffered writes, requests, and the client's open or closed state
    link             one transport connection
    address          URLs and connectors
    tls              TLS contexts
    credentials      the user name and password

Below these:

    core/            the protocol's state machines, without I/O
"""

from cluster.client.address import Connector
from cluster.client.blocking import (
    BlockingClient,
    BlockingStream,
    BlockingSubscription,
    BlockingSubscriptionGroup,
    connect_sync,
)
from cluster.client.blocking_source import BlockingSource
from cluster.client.client import Client, connect
from cluster.client.core.attributes import Limits, Value
from cluster.client.core.models import Publishable
from cluster.client.core.notification import Notification
from cluster.client.core.tables import Table
from cluster.client.credentials import Password
from cluster.client.decoding import BlockingDecodedStream, Columns, DecodedStream
from cluster.client.discovery import Sources
from cluster.client.events import ConnectionEvent
from cluster.client.publisher import Acknowledge
from cluster.client.source import Interest, Source
from cluster.client.streams import Notifications, Policy, Stream, Subscription, SubscriptionGroup
from cluster.client.tls import FilePath
from cluster.language.queue_policy import latest_per_key
from cluster.language.values import ValueLike
from cluster.wire.frames import DefinedCondition
from cluster.wire.origin import Origin

__all__ = [
    "Acknowledge",
    "BlockingClient",
    "BlockingDecodedStream",
    "BlockingSource",
    "BlockingStream",
    "BlockingSubscription",
    "BlockingSubscriptionGroup",
    "Client",
    "Columns",
    "ConnectionEvent",
    "Connector",
    "DecodedStream",
    "DefinedCondition",
    "FilePath",
    "Interest",
    "Limits",
    "Notification",
    "Notifications",
    "Origin",
    "Password",
    "Policy",
    "Publishable",
    "Source",
    "Sources",
    "Stream",
    "Subscription",
    "SubscriptionGroup",
    "Table",
    "Value",
    "ValueLike",
    "connect",
    "connect_sync",
    "latest_per_key",
]
