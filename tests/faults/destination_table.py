"""Runs any destination through the same faults, and checks that no reading is lost unnoticed.

A row of the table is an async context manager that takes a `Script`, runs a sender and a destination that follows the
script, and yields a `Row`. A test passes it to `check_cell` with each of FAULTS.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple
from unittest import mock

from cluster import health
from tests.waiting import PATIENCE_S

FAULTS = ("down", "slow", "hanging", "refusing_one", "refusing_batches", "breaking_on_one", "not_answering")
READINGS, GUILTY, BATCH_MAX = 12, 5, 3


class Script:
    """Decides what a destination does with the readings that it receives, and records those that it stores."""

    def __init__(self, fault):
        self.fault = fault
        self.is_healed = False
        self.stored = []

    def receive(self, numbers):
        """Return the destination's reaction to one request.

        "accept", "slow"   confirm it, at once or after a moment
        "down"             be unavailable, also for anything else
        "hang"             neither answer nor close the connection
        "refuse"           refuse the whole request
        "break"            close the connection
        "forget"           close the connection, although the readings are stored
        """
        reaction = {
            "down": not self.is_healed and "down",
            "slow": "slow",
            "hanging": not self.is_healed and "hang",
            "refusing_one": GUILTY in numbers and "refuse",
            "refusing_batches": len(numbers) > BATCH_MAX and "refuse",
            "breaking_on_one": GUILTY in numbers and "break",
            "not_answering": GUILTY in numbers and GUILTY not in self.stored and "forget",
        }[self.fault] or "accept"
        if reaction in ("accept", "slow", "forget"):
            self.stored += numbers
        return reaction


class Row(NamedTuple):
    publish: Callable[[range], Awaitable[object]]
    """Publishes one reading for each number."""
    stored: Callable[[], list[int]]
    dead_letters: Callable[[], list[int]]
    flow: Callable[[], health.Flow]
    is_exactly_once: bool = False


async def check_cell(open_row, fault):
    script = Script(fault)

    async def until(condition):
        async with asyncio.timeout(PATIENCE_S):
            while not condition():
                await asyncio.sleep(0.02)

    async with open_row(script) as row:

        def causes():
            return {one.cause for one in health.faults_of([row.flow()])}

        await row.publish(range(READINGS))
        if fault in ("down", "hanging"):
            with mock.patch.object(health, "STALL_S", 0.3):
                await until(lambda: causes() == {"stalled"})
            script.is_healed = True
        dead = [GUILTY] if fault in ("refusing_one", "breaking_on_one") else []
        await until(lambda: len({*row.stored(), *row.dead_letters()}) == READINGS and not row.flow().stalled_s)
        stored = row.stored()
        assert row.dead_letters() == dead
        assert sorted(set(stored)) == [n for n in range(READINGS) if n not in dead]
        assert causes() == ({"lost"} if dead else set())
        if row.is_exactly_once or fault not in ("not_answering", "hanging"):
            assert len(stored) == len(set(stored)), stored
