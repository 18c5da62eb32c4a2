"""What waits for one client that is connected, and what happens when that is too much.

In reading order:

    chunk         some notifications as columns, as they are kept, cut and sent
    flight        the client's credit: what was sent and not consumed
    drops         what was dropped, until operators and the client are told
    conflation    which of the waiting notifications are outdated, for the policy latest_per_key
    outbox        the queue, and the policies for a client that does not keep up
    recent        what was sent and dropped lately, for an operator who asks what became of a notification
"""
