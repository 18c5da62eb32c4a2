"""Reads a client's inboxes without its streams."""


def consume(delivery, inbox):
    """Remove and return an inbox's first notification, as a stream does whose reader has finished it at once."""
    one = inbox.queue.popleft()
    if not one.position:
        delivery.took(one)
        return one
    delivery.unsettled.hand(inbox, one)
    if not one._positions.manual:
        delivery.unsettled.finish(inbox, one)
    delivery.taken += 1
    return one
