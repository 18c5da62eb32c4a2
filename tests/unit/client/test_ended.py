"""How the combined stream of a durable session treats the unread notifications of an ended subscription."""

import pytest

from cluster.client.core.delivery import Delivery
from cluster.client.core.inbox import Inbox
from cluster.client.core.notification import Notification
from cluster.client.core.positions import Positions
from cluster.client.core.unsettled import QUEUED
from tests.support.clients.inboxes import consume

NUMBER = 7


class Session:
    """The client's side of a durable session with one subscription."""

    def __init__(self):
        self.delivery, self.inbox = Delivery(window=8), Inbox()
        self.delivery.session_began(Positions(manual=False))
        self.delivery.open(NUMBER, self.inbox)

    def receive(self, position, queue, numbers=(NUMBER,)):
        positions = self.delivery.positions
        positions.arrived(position)
        queue.append(Notification(("sensor", 1, 0), 0, b"", numbers, 0, position=position, _positions=positions))
        queue[-1]._claims = dict.fromkeys(numbers, QUEUED)
        self.delivery.unsettled.notifications[position] = queue[-1]

    def end_subscription(self):
        self.delivery.detach(self.inbox)
        self.delivery.forget(NUMBER)

    def open_combined(self):
        combined = Inbox()
        self.delivery.open_wide(combined)
        return combined


def unread(inbox):
    return [one.position for one in inbox.queue]


@pytest.mark.parametrize(("is_closed", "expected"), [(False, [1, 2]), (True, [])])
def test_a_subscription_ends_before_the_combined_stream_is_interrupted(is_closed, expected):
    session = Session()
    session.receive(1, session.inbox.queue)
    combined = session.open_combined()
    session.receive(2, combined.queue)
    session.end_subscription()
    session.delivery.close(session.inbox if is_closed else Inbox())
    session.delivery.close(combined)
    assert unread(session.inbox) == expected
    assert unread(session.open_combined()) == expected


def test_a_new_session_begins_before_the_combined_stream_opens():
    session = Session()
    session.receive(1, session.inbox.queue)
    session.end_subscription()
    session.delivery.session_began(Positions(manual=False))
    assert unread(session.open_combined()) == [1]


def test_a_stream_that_was_read_to_its_end_gets_nothing_back():
    session, other = Session(), Inbox()
    session.delivery.open(NUMBER + 1, other)
    session.receive(1, other.queue, (NUMBER, NUMBER + 1))
    session.inbox.queue.extend(other.queue)
    consume(session.delivery, session.inbox)
    session.end_subscription()
    combined = session.open_combined()
    session.delivery.close(combined)
    assert unread(session.inbox) == []
    consume(session.delivery, other)
    assert session.delivery.positions.outstanding == 0
