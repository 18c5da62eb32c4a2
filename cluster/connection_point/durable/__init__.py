"""A durable session: its subscriptions, and the notifications that its client has not acknowledged, outlive its
connections and any one crash.

The session belongs to one connection point, its home, and is in the file of that slot, where a later incarnation finds
it. Three words are used throughout:

    position   the number of a notification in the session: dense from 1 on, and never changed
    unsettled  not acknowledged by the client. Such a notification is kept, in memory and on disk, and is delivered
               again on the next connection. All others are settled, for whatever reason
    underway   sent on the present connection and unsettled; limited by the client's window, and in bytes

The promises follow from what has to be on disk first:

    before its run is Delivered, and before it is sent       the notification itself
    before anything is sent on a connection                  that the client is connected, and its window
    before another notification takes a place in the window  that the one which had it is settled

So after a crash of the connection point everything is there that was Delivered. At most a window of notifications may
have been sent without the disk saying so. These are the first unsettled ones, as notifications are sent in order and
refused ones go first. They are flagged when they are sent again. So nothing comes twice without the flag, and no more
than a window comes twice.

In reading order; each file uses only those above it:

    entries              a notification: in the queue, on disk, and as the client gets it
    queue                the notifications that are not settled, and which positions are
    places               positions kept free for what a new subscription is given as valid
    delivery_progress    the connection: what is sent next, what is underway, how often each was delivered
    losses               what was removed, until the client is told
    settlement           acknowledgements, the quota, subscriptions that are closed
    shelf                what waits for subscriptions that nobody reads
    unread               how it gets there, and back when they are read again
    marks                what a session that has moved was offered before
    state                all that but the notifications, in one piece for the disk
    session              the session as others use it; it puts the parts together
    resident_sessions    all durable sessions of one connection point
"""

from __future__ import annotations

from cluster.connection_point.delivery.queue.interface import HeldSubscription
from cluster.connection_point.durable.entries import (
    NotifyBatch,
    OwedNotification,
    StoredNotification,
)
from cluster.connection_point.durable.places import RESERVED
from cluster.connection_point.durable.queue import SharedUsage
from cluster.connection_point.durable.session import DurableSession

__all__ = [
    "RESERVED",
    "DurableSession",
    "HeldSubscription",
    "NotifyBatch",
    "OwedNotification",
    "SharedUsage",
    "StoredNotification",
]
