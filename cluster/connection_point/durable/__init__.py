"""Durable sessions, whose subscriptions and unacknowledged notifications survive disconnections and any one crash.

A session belongs to one connection point, its *home*, and is stored in the file of that slot. Terms:

    position           a notification's sequence number in the session; it starts at 1 and never changes
    unsettled          not yet acknowledged or removed; kept in memory and on disk, and resent on the next connection
    in flight          unsettled and sent on the current connection; limited by the client's window and in bytes

The guarantees follow from the order of disk writes:

    before this happens                                this is on disk
    a notification is sent, or its run is Delivered    the notification
    anything is sent on a connection                   that the client is connected, and its window size
    a slot of the window is reused                     that the notification which occupied it is settled

So every notification whose run was Delivered survives a crash of the connection point. At most one window of
notifications was sent without a record on disk. These are the first unsettled ones, because notifications are sent in
order, with refused ones first. They are flagged as redelivered after the restart. A client therefore never receives a
duplicate without the flag, and receives at most one window of duplicates.

Each file uses only those above it:

    entries            a notification's shared message and its envelope
    formats            their stored forms
    batches            notifications in a frame
    message_store      holds and stores each message once, for all sessions
    usage              the limit that the sessions share
    entry_ranges       notifications as ranges of consecutive positions
    queue              the unsettled notifications, and the settled positions
    delivery_progress  the send order, the notifications in flight, and delivery counts
    losses             removed notifications that the client has not been notified of
    settlement         acknowledgements, dead letters, the quota and closed subscriptions
    backpressure       when the queue makes publishers wait
    reservations       positions reserved for a new subscription's retained messages
    paused_queue       the notifications of subscriptions that the client has set aside
    unread             moves notifications between the queue and the paused queue
    state              the serialised session state
    session            `DurableSession`, which owns the parts above
    restoring          rebuilds the sessions from disk
    moving             exports a session, and imports it at another home
"""
