"""Two publications from one publisher claim the same key concurrently at two connection points."""

from itertools import count

import pytest

from cluster.config import ValidSettings
from cluster.connection_point.retained.replacing import Replacing
from cluster.connection_point.retained.store import RetainedEntry, RetainedStore
from cluster.messages import ReplaceRetained


class Pair:
    """Two connection points whose disk writes complete immediately; the test chooses which messages arrive."""

    def __init__(self):
        self.in_flight = []
        self.stores = [RetainedStore(ValidSettings(), lambda _: None) for _ in range(2)]
        self.points = [self._point(slot) for slot in range(2)]

    def _point(self, slot):
        def send(_, message):
            self.in_flight.append((slot, message))

        point = Replacing(slot, self.stores[slot], count(1).__next__, send, send, lambda action: action())
        point.restart_queries([1 - slot])
        return point

    def publish(self, slot, publisher, permits=None, **sequences):
        keys = {key: (publisher, 1, sequence) for key, sequence in sequences.items()}
        for key, place in keys.items():
            self.stores[slot].add(place, RetainedEntry(0, None, None, True, b"\x80", key=key, decided=False))
        self.points[slot].claim(keys, permits=permits)

    def take(self):
        """Return the messages in flight, which the test then delays."""
        taken, self.in_flight = self.in_flight, []
        return taken

    def deliver(self, messages):
        for sender, message in messages:
            self.points[1 - sender].received(sender, message)

    def run(self, delayed=()):
        """Deliver for some round trips, except the messages of type `delayed` from 1 to 0; return those."""
        held = []
        for _ in range(20):
            for sender, message in self.take():
                if sender == 1 and isinstance(message, delayed):
                    held.append((sender, message))
                else:
                    self.deliver([(sender, message)])
        return held

    def winners(self):
        self.run()
        for point in self.points:
            point.tick(1000)
        self.run()
        assert not self.in_flight
        assert not any(len(point) for point in self.points)
        return sorted((key, place[0], place[2]) for store in self.stores for key, place, _ in store.holders())


def test_an_earlier_one_does_not_win_when_the_later_one_is_replaced_before_its_claim_is_complete():
    pair = Pair()
    pair.publish(1, "p", k=30)
    held = pair.run(ReplaceRetained)
    pair.publish(0, "third", k=1)
    pair.run()
    pair.publish(0, "p", k=18)
    pair.run()
    pair.deliver(held)
    assert pair.winners() == [("k", "third", 1)]
    assert not any(point._pending for point in pair.points)


def test_an_earlier_one_does_not_win_with_an_answer_from_before_the_later_one_arrived():
    pair = Pair()
    pair.publish(0, "p", k=18)
    pair.deliver(pair.take())
    answer = pair.take()
    pair.publish(1, "p", k=30)
    held = pair.run(ReplaceRetained)
    pair.publish(0, "third", k=1)
    pair.run()
    pair.deliver(answer)
    pair.run()
    pair.deliver(held)
    assert pair.winners() == [("k", "third", 1)]


@pytest.mark.parametrize(("permitted", "winner"), [(True, 30), (False, 18)])
def test_an_earlier_message_is_retained_if_the_later_one_is_refused(permitted, winner):
    pair = Pair()
    pair.publish(0, "third", k=1)
    pair.run()
    pair.publish(0, "p", k=18)
    pair.publish(1, "p", lambda _: permitted, k=30)
    assert pair.winners() == [("k", "p", winner)]


def test_an_earlier_message_is_retained_if_the_later_one_is_lost_in_a_crash():
    pair = Pair()
    pair.publish(1, "p", k=30)
    pair.take()
    pair.publish(0, "p", k=18)
    pair.run()
    pair.stores[1] = RetainedStore(ValidSettings(), lambda _: None)
    pair.points[1] = pair._point(1)
    assert pair.winners() == [("k", "p", 18)]


def test_a_blocked_claim_sends_nothing_between_ticks():
    pair = Pair()
    pair.publish(1, "p", k=30)
    pair.take()
    pair.publish(0, "p", k=18)
    pair.deliver(pair.take())
    pair.deliver(pair.take())
    pair.points[0].tick(50)
    assert not pair.in_flight
    pair.points[0].tick(1000)
    assert len(pair.in_flight) == 1


def test_two_claims_do_not_wait_for_each_other():
    """Each is the later one under one key, as connection point 0 had no room for sequence 5."""
    pair = Pair()
    pair.publish(0, "p", k=2, m=9)
    pair.publish(1, "p", k=5, m=4)
    assert pair.winners() == [("k", "p", 5), ("m", "p", 9)]
