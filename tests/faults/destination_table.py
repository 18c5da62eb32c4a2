"""Runs any destination through the same faults, and checks that no reading is lost unnoticed.

A row of the table is an async context manager that takes a `Script`, runs a sender and a destination that follows the
script, and yields a `Row`. A test passes it to `check_cell` with each of FAULTS.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple
from unittest import mock

from cluster.failure_policy import REFUSALS_MAX
from cluster.health import verdict as health
from tests.support.brokers.edge import edge_broker
from tests.support.waiting import deadline

OUTAGES = ("down", "hanging", "overflowing")
"""The faults that last until the test heals them. "overflowing" is "down" with too small a queue (`queue_limit`)."""
FAULTS = (*OUTAGES, "slow", "refusing_one", "refusing_several", "refusing_batches", "breaking_on_one", "not_answering")
DOUBTS = ("refusing_all", "refusing_many", "failing_on_all", "failing_on_one", "failing_on_many")
"""Further faults for a sender that probes. Those that concern all readings last until the test heals them."""
GUILTY, BATCH_MAX = 5, 3
DEAD = {
    "refusing_one": [GUILTY],
    "refusing_several": [4, 5, 6, 7],
    "breaking_on_one": [GUILTY],
    "failing_on_one": [GUILTY],
    "refusing_many": [*range(2, 27)],
    "failing_on_many": [*range(2, 27)],
}
"""The readings that a fault makes dead letters. A destination without batches meets a refused batch as several."""


class Script:
    """Decides what a destination does with the readings that it receives, and records those that it stores."""

    def __init__(self, fault):
        self.fault = fault
        self.is_healed = False
        self.stored = []
        self.readings = 60 if fault == "overflowing" else 30 if fault in DOUBTS else 12
        self.queue_limit = 10 if fault == "overflowing" else 10_000
        """Approximately how many readings the sender's queue holds."""

    @property
    def is_down(self):
        return self.fault in ("down", "overflowing") and not self.is_healed

    def receive(self, numbers):
        """Return the destination's reaction to one request.

        "accept", "slow"   confirm it, at once or after a moment
        "down"             be unavailable, also for anything else
        "hang"             neither answer nor close the connection
        "refuse"           refuse the whole request
        "fail"             respond with an error that does not say whose fault it is
        "break"            close the connection
        "forget"           close the connection, although the readings are stored
        """
        reaction = {
            "down": self.is_down and "down",
            "overflowing": self.is_down and "down",
            "slow": "slow",
            "hanging": not self.is_healed and "hang",
            "refusing_one": GUILTY in numbers and "refuse",
            "refusing_several": not set(DEAD["refusing_several"]).isdisjoint(numbers) and "refuse",
            "refusing_all": not self.is_healed and "refuse",
            "refusing_many": not set(DEAD["refusing_many"]).isdisjoint(numbers) and "refuse",
            "failing_on_all": not self.is_healed and "fail",
            "failing_on_one": GUILTY in numbers and "fail",
            "failing_on_many": not set(DEAD["failing_on_many"]).isdisjoint(numbers) and "fail",
            "refusing_batches": len(numbers) > BATCH_MAX and "refuse",
            "breaking_on_one": GUILTY in numbers and "break",
            "not_answering": GUILTY in numbers and GUILTY not in self.stored and "forget",
        }[self.fault] or "accept"
        if reaction in ("accept", "slow", "forget"):
            self.stored += numbers
        return reaction


def small_broker(directory, script, **sections):
    if script.fault == "overflowing":  # a sink's usual window would take all the readings, and none would be dropped
        sections["flow"] = {"receive_window": 16}
    return edge_broker(directory, durable={"queue_messages": script.queue_limit}, **sections)


class Row(NamedTuple):
    publish: Callable[[range], Awaitable[object]]
    """Publishes one reading for each number."""
    stored: Callable[[], list[int]]
    dead_letters: Callable[[], list[int]]
    dropped: Callable[[], int]
    flow: Callable[[], health.Flow]
    is_exactly_once: bool = False
    heal: Callable[[], object] = lambda: None
    """Ends a fault in a real destination, which cannot read the script."""
    reports_refusals: bool = True
    """Whether a refused item fails the verdict. That of a single phone is only counted."""


async def check_cell(open_row, fault):
    script = Script(fault)

    async def until(condition):
        async with deadline():
            while not condition():
                await asyncio.sleep(0.02)

    async with open_row(script) as row:

        def causes():
            return {one.cause for one in health.faults_of([row.flow()])}

        def accounted():
            return len({*row.stored(), *row.dead_letters()}) + row.dropped()

        await row.publish(range(script.readings))
        dead = DEAD.get(fault, [])
        if fault == "refusing_all":
            await until(lambda: len(row.dead_letters()) >= REFUSALS_MAX)
            dead = sorted(row.dead_letters()[:REFUSALS_MAX])
        if fault in (*OUTAGES, "refusing_all", "failing_on_all"):
            with mock.patch.object(health, "STALL_S", 0.3):
                await until(
                    lambda: causes() == ({"stalled", "lost"} if fault == "overflowing" or dead else {"stalled"})
                )
            script.is_healed = True
            row.heal()
        await until(lambda: accounted() >= script.readings and not row.flow().stalled_s)
        stored = row.stored()
        assert accounted() == script.readings
        assert sorted(row.dead_letters()) == dead
        assert set(stored) <= set(range(script.readings)) - set(dead)
        assert bool(row.dropped()) == (fault == "overflowing")
        is_loss = (dead and row.reports_refusals) or row.dropped()
        await until(lambda: causes() == ({"lost"} if is_loss else set()))  # the status follows the disk
        if row.is_exactly_once or fault not in ("not_answering", "hanging", "refusing_all", "failing_on_all"):
            assert len(stored) == len(set(stored)), stored
