"""Retained values at the limits: replacements are accepted, new keys are refused, and the operator can see why."""

import asyncio

import pytest

from cluster import RejectedError
from cluster.config import Config, Layers, ValidSettings
from cluster.connection_point.delivery.initial_delivery import InitialDelivery
from cluster.messages import Log
from cluster.testing import LocalCluster
from tests.support.conversation import simulated
from tests.unit.connection_point.retained.support import gauge, valid

TEN = [ValidSettings(publications=10), ValidSettings(bytes=4100)]


def limited(settings, connection_points=1):
    return LocalCluster(config=Config(valid=settings, layers=Layers(connection_points=connection_points)))


async def retain(client, keys, first):
    """Retain a value under each key without waiting in between. The attribute `n` counts up from `first`."""
    await asyncio.gather(*(client.publish({"n": n}, valid_for=60, key=key) for n, key in enumerate(keys, first)))


@pytest.mark.parametrize("connection_points", [1, 2])
@pytest.mark.parametrize("settings", TEN)
@simulated
async def test_all_values_are_replaced_at_the_limit_but_no_key_is_added(settings, connection_points):
    async with limited(settings, connection_points) as cluster, cluster.connect("one") as one:
        await retain(one, "abcdefghij", 0)
        await retain(one, "abcdefghij", 100_000)  # larger payloads
        with pytest.raises(RejectedError, match=r"not kept as valid: .* the limit is"):
            await retain(one, "k", 5)
        assert await valid(one) == list(range(100_000, 100_010))
        assert [gauge(cluster, name) for name in ("valid_kept", "valid_not_kept", "valid_full")] == [20, 1, 1]


@pytest.mark.parametrize("settings", TEN)
@simulated
async def test_a_full_connection_point_replaces_the_values_of_another(settings):
    async with (
        limited(settings, 2) as cluster,
        cluster.connect("one") as one,
        cluster.connect("two", connection_point=1) as two,
    ):
        await retain(one, "abcdefghij", 0)
        await retain(two, "klmnopqrst", 10)
        await retain(two, "abcdefghij", 20)
        assert await valid(one) == list(range(10, 30))
        await retain(one, "u", 0)
        with pytest.raises(RejectedError, match="the limit is"):
            await retain(two, "u", 1)  # the reserve is used up too


@simulated
async def test_pending_replacements_do_not_take_the_space_of_new_keys():
    async with limited(TEN[0], 2) as cluster, cluster.connect("one") as one:
        await retain(one, "abcdef", 0)
        await retain(one, "abcghijdef", 10)
        assert await valid(one) == list(range(10, 20))


@simulated
async def test_the_log_and_the_status_report_the_limit(monkeypatch):
    lines, find = [], InitialDelivery.find

    def find_and_record(self):
        find(self)
        lines.extend(one.text for one in self._out if isinstance(one, Log))

    monkeypatch.setattr(InitialDelivery, "find", find_and_record)
    async with limited(TEN[0]) as cluster, cluster.connect("one") as one:
        await retain(one, "abcdefghij", 0)
        for key in "kl":
            with pytest.raises(RejectedError):
                await retain(one, key, 0)
    (line,) = lines
    assert "client 'one' was delivered but not retained: 10 publications are valid" in line
    assert "(valid.publications)" in line
