"""Subscriptions with `since` or `warm`, which read the matched output and then continue with live notifications.

The guarantee: every matching publication that was accepted from the requested time on is delivered once, in its
publisher's order, and no publisher waits for the subscriber.

An exit point appends a publication to its log before it delivers the publication. The log is therefore the source of
truth, and live notifications are only a shortcut that can be abandoned at any time. A subscription's position is

    cursor   an offset in each log, below which all matching rows have been delivered
    marks    the last delivered sequence number of each publisher, which covers what was delivered beyond the cursor

The subscription repeats these steps:

1. Once the matchers have confirmed it, it collects its live notifications in a backlog, and requests a *cut*
   (`cluster/messages/past.py`). A publication that was matched before the request is below the cut, and any later one
   reaches the backlog. Some are in both.
2. It reads the logs from the cursor to the cut, as fast as its client consumes.
3. It is live: it delivers the backlog and then each new notification, without those at or below the marks. Now and
   then, another cut advances the cursor.

There is one answer to every disturbance. If the backlog overflows, or after a recovery, a restart or a migration, the
subscription discards the backlog and returns to step 1. A durable session stores the position in the same write as the
queued notifications. In other sessions the SDK keeps the position, and sends the cursor when it reconnects.

    backlogs      reports the sinks' positions to the exit points
    cuts          requests cuts from the exit points
    feeding       passes notifications to a session's client, queue or rule
    opening       validates the request, and builds the first cursor
    originals     replaces the rows of a split message by its original, for an MQTT subscriber
    payload_need  decides whether a row without its payload is a gap
    replays       runs the steps above for all subscriptions, each of which has its state in `state/replay.py`
"""
