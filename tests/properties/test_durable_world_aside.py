"""Extends the simulation in `test_durable_world.py` with subscribers that pause reading and resume later.

Unread notifications are set aside and restored during crashes, disconnects and session moves. The same guarantees must
hold: no loss, first deliveries in order, and flagged redeliveries.
"""

from __future__ import annotations

from unittest.mock import patch

import pytest

from cluster.client.core.outcomes import Outcome
from cluster.client.core.protocol import ClientProtocol
from cluster.client.core.requests import Request
from tests.properties import durable_world_support
from tests.properties.durable_world_support import Subscriber, World
from tests.support.selection import seeds

SEEDS = 40


class Forgetful(Subscriber):
    """A subscriber that sometimes stops reading. `asides` counts how often its notifications were set aside."""

    asides = 0

    def begin(self) -> ClientProtocol:
        protocol = super().begin()
        receive = protocol.receive

        def answered(data: bytes) -> list[Outcome]:
            outcomes = receive(data)
            for outcome in outcomes:
                if isinstance(outcome, Request) and outcome.kind == "set aside":
                    assert outcome.settled is not None
                    outcome.settled(outcome)
                    self.asides += 1
            return outcomes

        protocol.receive = answered  # type: ignore[method-assign]
        return protocol

    def connect(self) -> None:
        super().connect()
        if self.world.rng.random() < 0.5 or self.is_healing:
            self.read_again()
        if self.is_healing and self.protocol.left_behind:
            self.take_up()

    def take_up(self) -> None:
        """Resume subscriptions, sometimes only once they are set aside or about to be."""
        left = self.protocol.delivery.left_behind
        assert left is not None
        if self.is_healing or self.world.rng.random() < 0.15:
            super().take_up()
        elif self.protocol.sets_aside and left.queue and not left.aside:
            self.protocol._send_set_aside([left])
        self.write()

    @property
    def is_healing(self) -> bool:
        return isinstance(self.world, Doubtful) and self.world.healing

    def stop_reading(self) -> None:
        if self.protocol.sets_aside and self.inbox.numbers and not self.inbox.aside:
            self.protocol._send_set_aside([self.inbox])
            self.write()

    def read_again(self) -> None:
        if self.inbox.aside:
            self.protocol.read_again(self.inbox)
            self.write()


class Doubtful(World):
    healing = False

    def act(self) -> None:
        if self.rng.random() < 0.15:
            one = self.rng.choice(self.subscribers)
            assert isinstance(one, Forgetful)
            self.rng.choice([one.stop_reading, one.stop_reading, one.read_again])()
        else:
            super().act()

    def _heal(self) -> None:
        self.healing = True
        super()._heal()
        self.healing = False


def played(seed: int) -> Doubtful:
    with patch.object(durable_world_support, "Subscriber", Forgetful):
        world = Doubtful(seed)
    world.run()
    return world


@pytest.mark.full(after=2)
@pytest.mark.parametrize("seed", seeds(12, SEEDS))
def test_a_random_history(seed: int) -> None:
    played(seed)


@pytest.mark.full
def test_the_histories_have_what_they_are_about() -> None:
    assert sum(one.asides for seed in range(8) for one in played(seed).subscribers) > 20  # type: ignore[attr-defined]
