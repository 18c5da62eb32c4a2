"""A client returns promptly after the loss of a machine."""

import asyncio
import itertools
import random

from cluster.client import Client
from cluster.client.core.backoff import FAILOVER_DELAY_S, FAILOVER_S, Backoff
from tests.support.clients.scripted_broker import Behaviour, Broker, run


def attempts(lasted_s, code="", first_s=0.05):
    """Return the times of the connection attempts in the minute after a connection is lost."""
    backoff, times = Backoff(first_s, 5.0, random.Random(1)), [0.0]
    backoff.connection_lost(0.0, lasted_s)
    while times[-1] < 60:
        times.append(times[-1] + backoff.next_delay_s(times[-1], code))
    return times


def longest_delay(times, before_s):
    return max(later - one for one, later in itertools.pairwise(times) if one < before_s)


def test_the_delay_stays_short_during_a_failover_and_grows_afterwards():
    times = attempts(2.0)
    assert longest_delay(times, FAILOVER_S) <= FAILOVER_DELAY_S
    assert longest_delay(times, 60) > 2.5


def test_the_delay_grows_at_once_after_a_brief_connection_or_a_refused_login():
    for times in (attempts(0.1), attempts(60, "login"), attempts(60, "too_many")):
        assert longest_delay(times, FAILOVER_S) > 2.5


def test_a_long_initial_delay_is_respected():
    assert attempts(60, first_s=4.0)[1] >= 2.0


def test_a_durable_client_does_not_dial_the_host_that_went_silent():
    async def main():
        silent, other, dialled = Broker(Behaviour(heartbeat_ms=2)), Broker(), []

        async def lost_machine(factory):
            dialled.append(factory)
            if len(dialled) > 1:
                await asyncio.Event().wait()
            return await silent.connector(factory)

        async with Client([lost_machine, other.connector], client_id="lab", durable=True):
            await other.until(lambda: other.links)
            assert len(dialled) == 1

    run(main)
