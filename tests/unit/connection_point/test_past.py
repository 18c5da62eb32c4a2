"""Subscriptions with `since` together with conditions, MQTT sessions, permissions and limits."""

import ast
import json

import aiomqtt
import pytest

from cluster.config import config_from
from cluster.connection_point.past import replays
from cluster.errors import FilterError, RefusedError
from cluster.messages import CONNECTION_POINT, Peer
from cluster.testing import LocalCluster
from tests.support import manual
from tests.support.cluster.faults import (
    machine_of,
)
from tests.support.conversation import conversation


def stored(*, users=None, **sections):
    return LocalCluster(config=config_from({"output": {"path": "output", "all": True}, **sections}), users=users)


def users_with(receive, past="1h"):
    roles = {"reader": {"receive": receive, "past": past, "define": "own"}, "device": {"publish": "all"}}
    return {"roles": roles, "users": {"ana": {"role": "reader"}, "d": {"role": "device"}}}


async def numbers(subscription, count):
    return [(await anext(subscription)).attributes["n"] for _ in range(count)]


@conversation
async def test_a_warm_condition_starts_with_the_alarms_that_are_active():
    async with stored() as cluster, cluster.connect() as client:
        await client.publish_many({"truck": truck, "temp": temp} for truck, temp in (("a", 9), ("b", 9), ("a", 1)))
        alarms = await client.subscribe("condition == 'hot'")
        defined = await client.define("hot", "exists temp", when="temp > 8", per="truck", warm="1h")
        assert defined.text.endswith("per truck warm 1h")
        first = (await anext(alarms)).attributes
        await client.publish({"truck": "b", "temp": 2})
        second = (await anext(alarms)).attributes
        assert [(one["truck"], one["what"]) for one in (first, second)] == [("b", "entered"), ("b", "left")]

        # Results are stored too, and only a filter that asks for them receives them.
        readings = await client.subscribe("truck == 'b'", since="1h")
        results = await client.subscribe("condition == 'hot'", since="1h")
        assert (len(await readings.caught_up()), len(await results.caught_up())) == (2, 2)
        with pytest.raises(FilterError, match="cannot have 'before'"):
            await client.define("old", "exists temp", when="temp > 8", per="truck", since="1h", before="now")


@conversation
async def test_a_persistent_mqtt_session_gets_the_past_once_and_more_than_its_queue():
    async with stored(durable={"queue_messages": 8}) as cluster, cluster.connect() as sensor:
        device = {"port": await cluster.listen_mqtt(), "identifier": "logger", "clean_session": False}
        received = []
        for first in (0, 40):
            await sensor.publish_many(({"topic": "t", "n": n} for n in range(first, first + 40)), valid_for=60)
            async with aiomqtt.Client("127.0.0.1", **device) as logger:
                await logger.subscribe("t?exists n since 1h", qos=1)
                while len(received) < first + 40:
                    message = await anext(logger.messages)
                    assert not message.retain
                    if (n := json.loads(message.payload)["n"]) >= first:  # QoS 1 repeats what was not acknowledged
                        received.append(n)
        assert received == list(range(80))


@conversation
async def test_a_narrowed_permission_applies_to_the_rest_of_the_past():
    async with (
        stored(users=users_with("all")) as cluster,
        cluster.connect(user="d") as sensor,
        cluster.connect(user="ana", receive_window=2) as client,
    ):
        await sensor.publish_many({"n": n} for n in range(600))
        subscription = await client.subscribe(since="30m")
        await cluster.change_users(users_with("n >= 590"))
        assert [n for one in await subscription.caught_up() if (n := one.attributes["n"]) > 1] == list(range(590, 600))
        with pytest.raises(RefusedError, match="of the last 1h"):
            await client.define("ana/old", silent="1m", per="n", warm="2h")


@pytest.mark.parametrize("past", ["none", "10m", "30m"])
@conversation
async def test_a_shortened_permission_ends_a_subscription_that_is_reading_older_rows(past):
    async with (
        stored(users=users_with("all")) as cluster,
        cluster.connect(user="d") as sensor,
        cluster.connect(user="ana", receive_window=2) as client,
    ):
        await sensor.publish_many({"n": n} for n in range(20))
        subscription = await client.subscribe(since="30m")
        await cluster.change_users(users_with("all", past))
        if past == "30m":
            assert await numbers(subscription, 20) == list(range(20))
        else:
            with pytest.raises(RefusedError, match="the key 'past' of the role 'reader'"):
                await numbers(subscription, 3)


@conversation
async def test_a_gap_ends_a_subscription_but_not_a_running_condition(monkeypatch):
    monkeypatch.setattr(replays, "CUT_MS", 0)
    async with stored() as cluster, cluster.connect() as client:
        alarms = await client.subscribe("condition == 'hot'")
        await client.define("hot", "exists temp", when="temp > 8", per="truck", warm="1h")
        plain = await client.subscribe("exists temp", since="1h")
        await plain.caught_up()
        monkeypatch.setattr(replays, "missing_rows", lambda *_: (1, "a power failure"))
        machine_of(cluster, Peer(CONNECTION_POINT, 0)).parts.replays.recover()
        with pytest.raises(RefusedError, match="a power failure"):
            await anext(plain)
        await client.publish({"truck": "a", "temp": 9})
        assert (await anext(alarms)).attributes["what"] == "entered"


@pytest.mark.full
@conversation
async def test_a_slow_reader_of_the_past_delays_no_publisher_and_loses_nothing():
    async with (
        stored(flow={"queue_messages": 10}) as cluster,
        cluster.connect() as sensor,
        cluster.connect(receive_window=4) as client,
    ):
        subscription = await client.subscribe("exists n", since="now")
        for n in range(100):
            await sensor.publish({"n": n})
        assert await numbers(subscription, 100) == list(range(100))
        await subscription.update("n > 100")
        await sensor.publish_many([{"n": 100}, {"n": 101}])
        assert await numbers(subscription, 1) == [101]
        with pytest.raises(FilterError, match="cannot add, change or remove"):
            await subscription.update("n > 100 since 1h")


@conversation
async def test_the_number_of_subscriptions_with_since_is_limited(monkeypatch):
    monkeypatch.setattr(replays, "USER_MAX", 2)
    async with stored(users=users_with("all")) as cluster, cluster.connect(user="ana") as client:
        group = await client.subscribe_many(["n == 1 since 1m", "n == 2 since 1m"])
        with pytest.raises(RefusedError, match="this user has 2 subscriptions"):
            await client.subscribe(since="1m")
        await group.close()
        await client.subscribe(since="1m")


@conversation
async def test_the_example_of_the_manual():
    (example,) = manual.blocks(manual.page("reference/replay.md"), "python")
    async with stored() as cluster, cluster.connect() as client:
        await eval(compile(example, "replay.md", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), {"client": client})
