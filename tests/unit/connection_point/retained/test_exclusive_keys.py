"""A key's only writer replaces its message without the peers, and the right message still wins every race."""

import random
from collections import defaultdict, deque
from functools import partial
from itertools import count

import pytest

from cluster.config import ValidSettings
from cluster.connection_point.retained.replacing import NOBODY, Replacing
from cluster.connection_point.retained.store import RetainedEntry, RetainedStore

SLOTS = range(3)


class Points:
    """Connection points with ordered channels and disks, whose steps happen in a random order."""

    def __init__(self, seed=0):
        self.rng, self.queues, self.sent, self.clock = random.Random(seed), defaultdict(deque), 0, count(1)
        self.stores = [RetainedStore(ValidSettings(), lambda _: None) for _ in SLOTS]
        self.points = [self._point(slot) for slot in SLOTS]
        self.completed = {}  # by sequence, which is also the time of publishing

    def _point(self, slot):
        def send(peers, message):
            self.sent += len(peers)
            for peer in peers:
                self.queues[slot, peer].append(partial(self.points[peer].received, slot, message))

        def send_written(peer, message):
            when_written(partial(send, [peer], message))

        when_written = self.queues[slot].append
        point = Replacing(slot, self.stores[slot], count(1).__next__, send, send_written, when_written)
        point.restart_queries(set(SLOTS) - {slot})
        return point

    def publish(self, slot, connection=1, key="k", again=None):
        entry_id = _, _, sequence = again or (f"p{slot}", 1, next(self.clock))
        self.stores[slot].add(entry_id, RetainedEntry(0, None, None, True, b"\x80", key=key, decided=False))
        claim = self.points[slot].claim({key: entry_id}, connection=connection)
        self.points[slot].when(claim, lambda: self.completed.setdefault(sequence, next(self.clock)))

    def run(self, steps=10_000, stalled=None):
        for _ in range(steps):
            if not (ready := [queue for name, queue in self.queues.items() if queue and name != stalled]):
                return
            self.rng.choice(ready).popleft()()

    def cost(self, **options):
        self.sent = 0
        self.publish(0, **options)
        self.run()
        return self.sent

    def retained(self):
        return [entry_id[2] for store in self.stores for _, entry_id, _ in store.holders()]


INTERRUPTIONS = {
    "another connection": lambda points: points.publish(0, connection=2),
    "a withdrawal": lambda points: points.points[2].claim({"k": NOBODY}),
    "a recovery": lambda points: points.points[0].restart_queries([1, 2]),
}


@pytest.mark.parametrize("interruption", INTERRUPTIONS)
def test_only_the_first_of_a_connections_consecutive_messages_asks_the_peers(interruption):
    points = Points()
    for _ in range(2):
        assert [points.cost() for _ in range(3)] == [8, 0, 0]
        assert points.retained() == [max(points.completed)]
        INTERRUPTIONS[interruption](points)
        points.run()


def test_a_key_is_not_exclusive_while_a_peer_that_asked_earlier_is_still_undecided():
    points = Points()
    for slot in (1, 0):
        points.publish(slot)
        points.run(stalled=(2, 1))
    assert list(points.completed) == [2]
    points.run()
    assert points.cost() == 8
    assert points.retained() == [max(points.completed)]


def test_the_next_message_replaces_a_peers_copy_of_a_retransmitted_one():
    points = Points()
    points.publish(1)
    points.run()
    assert [points.cost(again=("p1", 1, 1)), points.cost(), points.cost(), points.cost()] == [8, 8, 8, 0]
    assert points.retained() == [max(points.completed)]


def test_no_more_keys_are_remembered_than_are_retained():
    points = Points()
    for key in "abc":
        points.stores[0].remove_all("p0", 1)
        points.cost(key=key)
    assert [points.cost(key=key) for key in "ca"] == [0, 8]


@pytest.mark.parametrize("seed", range(5))
def test_one_message_wins_and_none_was_published_after_its_acknowledgement(seed):
    points = Points(seed)
    rng = points.rng
    for _ in range(150):
        stalled = tuple(rng.sample(SLOTS, 2))
        for _ in range(rng.randint(1, 4)):
            points.publish(rng.choice((0, 0, 0, 1, 2)))
            points.run(rng.randrange(25), stalled)
        points.run()
        (winner,) = points.retained()
        assert points.completed[winner] > max(points.completed)
