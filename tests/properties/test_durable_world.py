"""Simulates durable sessions on the real state machines, with random scheduling of lanes, sockets and disks.

Connections drop, clients and slices crash, and scaling moves sessions between connection points or is cancelled.

no loss     every acknowledged publication sent after the subscription was confirmed is delivered
order       first deliveries follow each publisher's order
duplicates  redeliveries are flagged; each crash of the session's host repeats at most a window of acknowledged ones
one host    each session ends up on one connection point, with no state left elsewhere
cleanup     a moved session's per-publisher marks expire, also on disk, and later deliveries stay correct
valid       a late subscription gets all valid publications acknowledged by then, before any live ones

Clients use the SDK's protocol state machine. `test_a_queue_out_of_order_is_noticed` and similar tests inject bugs to
show that the checks catch them. For more seeds, run `python -m tests.properties.test_durable_world --seeds 2000 --first
10000`.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from typing import Any
from unittest.mock import patch

import pytest

from cluster.connection_point import machine as connection_point
from cluster.connection_point.delivery.run_tokens import RunTokens
from cluster.connection_point.durable import DurableSession, NotifyBatch
from cluster.connection_point.durable.delivery_progress import DeliveryProgress
from cluster.connection_point.durable.durable_sessions import DurableSessions
from cluster.connection_point.durable.marks import SessionMarks
from cluster.connection_point.journal import Took
from cluster.messages import CONNECTION_POINT
from tests.properties.durable_world_support import World

SEEDS = 40


@pytest.mark.full(after=2)
@pytest.mark.parametrize("seed", [*range(16), 52, 102, 315, 10693])
def test_a_random_history(seed: int) -> None:
    World(seed).run()


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", range(5))
def test_a_random_history_with_shared_ports(seed: int) -> None:
    World(seed, shared=True).run()


@pytest.mark.full
def test_the_histories_have_what_they_are_about() -> None:
    crashes: Counter[str] = Counter()
    doubles = given = crashed_giving = moved = aged = 0
    for seed in range(8):
        world = World(seed)
        world.run()
        crashes += world.crashes
        given += sum(one.given for one in world.subscribers)
        crashed_giving += world.crashed_giving
        moved += world.moved
        aged += world.aged
        doubles += sum(one.doubles for one in world.subscribers)
    assert len(crashes) == 4, crashes
    assert crashes[CONNECTION_POINT] > 5
    assert doubles > 0
    assert given > 20
    assert crashed_giving > 0
    assert moved > 3
    assert aged > 2


def caught(first: int = 0) -> bool:
    """Return whether any seed fails. To save time, the search starts at `first`, which failed when last measured."""
    for seed in (*range(first, SEEDS), *range(first)):
        try:
            World(seed).run()
        except AssertionError:
            return True
    return False


def test_a_queue_out_of_order_is_noticed() -> None:
    take = DeliveryProgress.take

    def reordered(self: DeliveryProgress, *arguments: Any) -> list[NotifyBatch]:
        if len(self.ready) > 1:
            self.ready.rotate(1)
        return take(self, *arguments)

    with patch.object(DeliveryProgress, "take", reordered):
        assert caught()


@pytest.mark.full
def test_promising_what_is_not_on_disk_is_noticed() -> None:
    def at_once(self: RunTokens, tokens: object) -> None:
        """Inject a bug: do not hold tokens until the data is stored."""

    with patch.object(RunTokens, "hold_until_stored", at_once):
        assert caught(19)


def test_sequences_that_are_not_restored_are_noticed() -> None:
    restore = DurableSessions.restore

    def forgetful(self: DurableSessions, recovered: object) -> None:
        restore(self, recovered._replace(took=[]))  # type: ignore[attr-defined]

    assert Took is not None
    with patch.object(DurableSessions, "restore", forgetful):
        assert caught()


@pytest.mark.full
def test_what_both_homes_have_taken_is_noticed() -> None:
    take_over = DurableSession.take_over

    def forgetful(self: DurableSession, state: bytes, deliveries: bytes, entries: Any, _: object) -> None:
        take_over(self, state, deliveries, entries, [])

    with patch.object(DurableSession, "take_over", forgetful):
        assert caught()


def test_marks_that_end_too_early_are_noticed() -> None:
    with patch.object(connection_point, "HOUSEKEEPING_MS", 50), patch.object(SessionMarks, "over", lambda *_: True):
        assert caught(21)


@pytest.mark.full
def test_a_missing_flag_is_noticed() -> None:
    with patch.object(DeliveryProgress, "_batch", lambda _, entries: NotifyBatch(entries, [False] * len(entries))):
        assert caught()


def main() -> int:
    parser = argparse.ArgumentParser(description="Run seeds of the durable world, and list those that fail.")
    parser.add_argument("--seeds", type=int, default=100, help="how many")
    parser.add_argument("--first", type=int, default=SEEDS, help="the first one")
    parser.add_argument("--shared", action="store_true", help="share the ports, so that clients are forwarded")
    arguments = parser.parse_args()
    failed = 0
    for seed in range(arguments.first, arguments.first + arguments.seeds):
        try:
            World(seed, shared=arguments.shared).run()
        except AssertionError as error:
            failed += 1
            print(f"seed {seed}: {error}", flush=True)
    print(f"{failed} of {arguments.seeds} seeds failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
