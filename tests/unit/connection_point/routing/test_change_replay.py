"""Recovery resends subscription changes in small batches."""

import random
from collections.abc import Iterator

import pytest

from cluster.connection_point.routing import changes as subscription_changes
from cluster.connection_point.routing.changes import ChangeReplay
from cluster.messages import ACCESS_POINT, Peer, SubscriptionChange

AP0, AP1 = Peer(ACCESS_POINT, 0), Peer(ACCESS_POINT, 1)


def made(count: int) -> Iterator[tuple[Peer, SubscriptionChange]]:
    for number in range(count):
        yield (AP0, AP1)[number % 2], SubscriptionChange(number, 100 + number, b"f")


def test_nothing_is_done_at_once() -> None:
    empty = ChangeReplay(iter(()))
    assert not empty.done
    assert empty.can_send
    assert empty.step() == {}
    assert empty.done


@pytest.mark.parametrize("seed", range(10))
def test_everything_is_sent_once_within_the_window_and_a_step(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscription_changes, "REPLAYED_AT_ONCE", 7)
    monkeypatch.setattr(subscription_changes, "REPLAYED_IN_FLIGHT", 20)
    rng = random.Random(seed)
    count = rng.choice((1, 7, 20, 21, 100))
    task = ChangeReplay(made(count))
    unanswered: list[int] = []
    sent: list[int] = []
    for _ in range(1000):
        if task.done:
            break
        if task.can_send and rng.random() < 0.6:
            chosen = task.step()
            numbers = [one.change for changes in chosen.values() for one in changes]
            assert len(numbers) <= 7
            for peer, changes in chosen.items():
                own = [one.change for one in changes]
                assert own == sorted(own)
                assert all((AP0, AP1)[number % 2] == peer for number in own)
            sent += numbers
            unanswered += numbers
            assert len(unanswered) <= 20
        elif unanswered:
            task.answered(unanswered.pop(rng.randrange(len(unanswered))))
            task.answered(count + 5)  # somebody else's
    assert task.done
    assert sorted(sent) == list(range(count))


def test_a_pending_change_is_not_sent_twice() -> None:
    change = SubscriptionChange(1, 100, b"f")
    task = ChangeReplay(iter([(AP0, change), (AP0, change), (AP1, SubscriptionChange(2, 101, None))]))
    assert task.step() == {AP0: [change], AP1: [SubscriptionChange(2, 101, None)]}
    task.answered(1)
    assert not task.done
    task.answered(2)
    assert task.done


def test_what_is_to_be_sent_is_looked_at_when_its_turn_comes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscription_changes, "REPLAYED_AT_ONCE", 1)
    looked: list[int] = []

    def changes() -> Iterator[tuple[Peer, SubscriptionChange]]:
        for number in range(3):
            looked.append(number)
            yield AP0, SubscriptionChange(number, number, b"f")

    task = ChangeReplay(changes())
    assert looked == []
    task.step()
    assert looked == [0]
