"""A retained publication that is withdrawn while a departing connection point hands it over does not come back."""

import random
from collections import defaultdict, deque
from functools import partial

import pytest

from cluster.config import Config
from cluster.connection_point.journal import Journal
from cluster.connection_point.retained.service import RetainedService
from cluster.wire.frames import UNTIL_UNPUBLISHED

RECEIVER, OTHER, SOURCE = range(3)


class Stores:
    """The retained publications of three connection points, with ordered channels and disks of random speed."""

    def __init__(self, seed):
        self.rng, self._channels = random.Random(seed), defaultdict(deque)
        self._journals = [Journal() for _ in range(3)]
        self.points = [
            RetainedService(slot, 1, Config(), partial(self._send, slot), self._journals[slot]) for slot in range(3)
        ]
        for point in self.points:
            point.view(range(3))
        self._speeds = defaultdict(lambda: self.rng.choice((1, 30)))

    def _send(self, sender, receiver, message):
        self._channels[sender, receiver].append(message)

    def step(self):
        """Deliver one message or complete one disk write. Return False if there is none."""
        for slot, journal in enumerate(self._journals):
            if (batch := journal.take()) is not None:
                self._channels[slot, None].append(batch)
        busy = [pair for pair, queue in self._channels.items() if queue]
        if not busy:
            return False
        ((sender, receiver),) = self.rng.choices(busy, [self._speeds[pair] for pair in busy])
        message = self._channels[sender, receiver].popleft()
        if receiver is None:
            self._journals[sender].stored(message.number)
        else:
            self.points[receiver].received(sender, message, leaving=receiver == SOURCE)
        return True

    def settle(self):
        while self.step():
            pass


@pytest.mark.parametrize("withdrawer", [RECEIVER, OTHER])
def test_a_withdrawal_during_a_handover_is_final(withdrawer):
    for seed in range(150):
        stores = Stores(seed)
        source = stores.points[SOURCE]
        source.keep("sensor", 1, 1, 0, [b"\x80"], UNTIL_UNPUBLISHED, ["roof"], None, None, None, is_mqtt=False)
        stores.settle()
        assert len(source.store) == 1
        actions = [source.handover.leave, partial(stores.points[withdrawer].unpublish_key, 7, 1, "roof", None)]
        for action in stores.rng.sample(actions, 2):
            action()
            for _ in range(stores.rng.randrange(8)):
                stores.step()
        while not stores.points[withdrawer].withdrawn:
            assert stores.step(), f"seed {seed}: the withdrawal is never confirmed"
        assert not any(point.store.holder("roof") for point in stores.points), f"seed {seed}: when it is confirmed"
        stores.settle()
        assert not any(len(point.store) for point in stores.points), f"seed {seed}"
