"""The default limits fit a fleet, and the limits in bytes bound what a connection point holds."""

import json

import pytest

from actors.broker.runtime.transport import FRAME_BYTES
from cluster.config import Config, Durable, Flow, FoldingSettings, config_from
from cluster.connection_point.rules import runner
from cluster.errors import ConnectionLostError
from cluster.mqtt.packets import ConnackPacket, PublishPacket
from cluster.testing import LocalCluster
from cluster.users.document import Limits
from tests.support.conversation import simulated
from tests.support.mqtt.many_devices import Fleet
from tests.support.mqtt.site import PERSISTENT
from tests.support.waiting import take, until

FLEET = 50_000
READING = {"temp": 9.5, "humidity": 40, "lat": 40.4168, "lon": -3.7038, "battery": 97, "firmware": "1.2.3"}


def gauges_of(cluster):
    return next(one["counters"] for one in cluster.status()["members"] if one["layer"] == "connection_point")


@pytest.mark.slow
def test_a_default_broker_accepts_more_than_a_thousand_persistent_devices():
    fleet = Fleet(1100, **PERSISTENT)
    fleet.send({n: PublishPacket(f"fleet/{n}", json.dumps(READING).encode(), 0, True) for n in range(1, 1101)})
    fleet.settle()
    assert not fleet.closed
    assert not fleet.got(1100, ConnackPacket)[0].reason
    assert [fleet.gauges()[name] for name in ("durable_sessions", "valid_publications")] == [1100, 1100]


@pytest.mark.slow
@simulated
async def test_the_alarms_of_a_fleet_fit_the_defaults():
    config, count = config_from({"conditions": {"warm": "exists temp then when temp > 8 per truck"}}), 10_500
    async with LocalCluster(config=config) as cluster, cluster.connect() as trucks:
        async with cluster.connect("office", durable=True) as office:
            await office.subscribe('condition == "warm"')
        await trucks.publish_many([READING | {"truck": f"truck-{n}"} for n in range(count)])
        await until(lambda: gauges_of(cluster).get("durable_queued") == gauges_of(cluster)["valid_kept"] == count)
        gauges = gauges_of(cluster)
    assert (gauges["fold_rows"], gauges["dropped_quota"]) == (count, 0)
    limits = {
        "fold_bytes": config.folding.client_bytes,
        "valid_bytes": config.valid.bytes // 4,
        "durable_bytes": config.durable.queue_bytes,
    }
    assert all(gauges[name] * FLEET / count < limit / 2 for name, limit in limits.items())


@pytest.mark.parametrize("policy", ["drop_oldest", "block"])
@simulated
async def test_the_timers_of_a_fleet_fire_in_batches_and_no_result_is_dropped(monkeypatch, policy):
    monkeypatch.setattr(runner, "TIMERS_PER_TICK", 10)
    sizes, push = [], runner.RuleRunner.push
    monkeypatch.setattr(
        runner.RuleRunner, "push", lambda *args, **more: (sizes.append(len(args[3])), push(*args, **more))
    )
    config = Config(flow=Flow(queue_messages=4), folding=FoldingSettings(grace_ms=1))
    async with LocalCluster(config=config) as cluster, cluster.connect(receive_window=1) as client:
        alarms = await client.subscribe("exists n then silent 50ms per n", policy=policy)
        await client.publish_many([{"n": n} for n in range(25)])
        await until(lambda: sum(sizes) >= (10 if policy == "block" else 25))
        assert sorted(one.per for one in await take(alarms, 25)) == list(range(25))
    assert sizes == [10, 10, 5]


def test_the_default_counts_leave_space_beside_a_fleet():
    config = Config()
    counts = config.client_limits.connections, config.durable.session_limit[0], config.durable.queue_messages
    assert min(*counts, config.valid.publications, config.folding.keys, config.folding.client_keys) > 2 * FLEET


def test_a_fleet_may_share_one_login_and_leaves_space_for_other_users():
    role, config = Limits(), Config()
    assert FLEET < role.connections < config.client_limits.connections
    assert FLEET < role.durable_sessions < config.durable.session_limit[0]
    assert FLEET < role.valid_publications < config.valid.bytes // 1000


def test_the_largest_default_session_can_move():
    assert Config().folding.client_bytes + Config().durable.queue_bytes < FRAME_BYTES


@pytest.mark.parametrize(("count", "admitted", "setting"), [(None, 2, "session_bytes"), (3, 3, "sessions")])
@simulated
async def test_a_count_of_sessions_replaces_their_memory_limit(count, admitted, setting):
    async with LocalCluster(config=Config(durable=Durable(sessions=count, session_bytes=16 << 10))) as cluster:
        for number in range(admitted):
            async with cluster.connect(f"d{number}", durable=True):
                pass
        with pytest.raises(ConnectionLostError, match=rf"{admitted} durable sessions .* \(durable\.{setting}\)"):
            await cluster.connect("late", durable=True).__aenter__()
        async with cluster.connect("d0", durable=True) as first:
            await first.close(end_session=True)
        async with cluster.connect("late", durable=True) as late:
            assert not late.resumed
