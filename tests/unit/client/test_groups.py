"""Worker groups against a `LocalCluster`, in simulated time. The swarm simulator combines them with faults."""

import asyncio
import json
from dataclasses import make_dataclass

import pytest
import uvloop

from actors.broker.clients.dead_letters import letters_of
from actors.tools.commands.status import group_lines
from cluster.config import Config, Durable, Flow, config_from
from cluster.errors import ConfigError, FilterError, PolicyError, RefusedError
from cluster.language import F
from cluster.messages import COORDINATOR_PEER, MATCHER, Log, Peer
from cluster.testing import LocalCluster
from tests.support import manual
from tests.support.cluster.faults import connection_points_of, crash, restart_coordinator, session_disks, stalled_lane
from tests.support.conversation import simulated
from tests.support.waiting import take
from tests.unit.client.blocking_support import blocking_program
from tests.unit.client.groups_support import GROUP, assert_in_order, drain, groups, join, links_of, numbers, publish


@pytest.mark.parametrize("per", ["truck", None])
@simulated
async def test_members_share_the_work(per):
    async with LocalCluster() as local:
        _, first = await join(local, per=per)
        _, second = await join(local, filter=F.n >= 0, per=per)
        await publish(local, range(400))
        for n in range(400, 410):  # the exit point has another path for small batches
            await publish(local, [n])
        shares = [await drain(first), await drain(second)]
        assert numbers(shares[0] + shares[1]) == list(range(410))
        assert min(map(len, shares)) > 100
        assert not any(one.redelivered for share in shares for one in share)
        if per:
            assert not set.intersection(*({one.attributes["truck"] for one in share} for share in shares))
            assert_in_order(shares[0] + shares[1])
        assert await groups(local)
        assert group_lines(local.status()) == ["durable group billing: 2 members, backlog 0"]


@simulated
async def test_the_queue_fills_without_members_and_survives_crashes_until_it_is_deleted():
    async with LocalCluster() as local:
        client, stream = await join(local)
        with pytest.raises(RefusedError, match="has members"):
            await client.delete_group("billing")
        await stream.close()
        await publish(local, range(50))
        crash(local, connection_points_of(local)[0])
        await asyncio.sleep(1)
        restart_coordinator(local)
        assert [(one["backlog"], one["members"]) for one in await groups(local)] == [(50, [])]
        async with client.subscribe("n >= 0", **GROUP) as stream:
            assert numbers(await take(stream, 50)) == list(range(50))
        assert await client.delete_group("billing")
        assert (await groups(local), local.status()["durable_sessions"]) == ([], 0)
        assert not await client.delete_group("billing")


@pytest.mark.parametrize("is_lost", [False, True])
@simulated
async def test_a_deletion_may_overtake_the_last_heartbeat_of_a_closed_member(is_lost):
    async with LocalCluster(config=config_from({"layers": {"connection_points": 2}})) as local:
        worker, other = [await local.connect(connection_point=slot) for slot in (0, 1)]
        stream = await worker.subscribe("n >= 0", **GROUP)
        with stalled_lane(local, connection_points_of(local)[0], COORDINATOR_PEER, is_lost=is_lost):
            await stream.close()
            deleting = asyncio.create_task(other.delete_group("billing"))
            await asyncio.sleep(0.2)
        await worker.close()
        assert await deleting
        assert await groups(local) == []


@simulated
async def test_a_temporary_group_ends_with_its_last_member():
    async with LocalCluster() as local:
        client, stream = await join(local, durable=False)
        await publish(local, range(5))
        await client.close()
        assert await stream.take() == []
        client, stream = await join(local, filter="n >= 1", durable=False)
        assert await drain(stream) == []
        del stream  # a member without references leaves
        assert (await groups(local), local.status()["durable_sessions"]) == ([], 0)


@pytest.mark.parametrize("restarts", [False, True])
@simulated
async def test_a_partition_moves_only_when_its_current_notification_is_finished(restarts):
    async with LocalCluster() as local:
        _, first = await join(local)
        await publish(local, range(100))
        current = await first.take(4)  # one of each partition
        if restarts:
            restart_coordinator(local)
        _, second = await join(local)
        assert await drain(second, 12) == []
        current.append(await anext(first))
        taken = await drain(second)
        assert taken
        taken += await drain(first)
        assert numbers(current + taken) == list(range(100))
        assert_in_order(current + taken)


@pytest.mark.parametrize(("is_killed", "within_s"), [(True, 3), (False, 12)])
@simulated
async def test_the_others_get_the_notifications_of_a_dead_or_unreachable_member(is_killed, within_s):
    async with LocalCluster() as local:
        client, first = await join(local)
        _, second = await join(local)
        await publish(local, range(100))
        current, own = await anext(first), await drain(second)
        for link in links_of(client, first):
            link.write = link.data_received = link.connection_lost = lambda _: None
            if is_killed:
                link.abort()
        await asyncio.sleep(within_s)
        inherited = await drain(second)
        assert numbers(own + inherited) == list(range(100))
        assert current.attributes["n"] in numbers(inherited)
        assert all(one.redelivered for one in inherited)
        assert_in_order(inherited)
        assert is_killed or await drain(first) == []  # its lease has run out


@simulated
async def test_stop_acknowledges_the_current_notification_and_leaving_the_block_does_not():
    async with LocalCluster() as local:
        client, stream = await join(local, partitions=1)
        await publish(local, range(5))
        async for _ in stream:
            client.stop()
        _, stream = await join(local, partitions=1)
        assert numbers(await take(stream, 2)) == [1, 2]
        await stream.__aexit__(None)  # the handler may have failed in another task
        _, stream = await join(local, partitions=1)
        assert {one.attributes["n"]: one.redelivered for one in await drain(stream)} == {2: True, 3: False, 4: False}


@simulated
async def test_ack_refuse_reject_and_dead_letters(monkeypatch):
    async with LocalCluster() as local:
        client, stream = await join(local, manual_ack=True, max_deliver=2)
        await publish(local, range(20))
        *_, rejected, refused, _ = await drain(stream)
        await rejected.reject("bad")
        await refused.refuse()
        again = await anext(stream)
        assert (again.sequence, again.redelivered) == (refused.sequence, True)
        await again.refuse()
        assert (await groups(local))[0]["backlog"] == 18
        await rejected.ack(upto=True)
        assert (await groups(local))[0]["backlog"] == 1
        assert stream.dropped == client.dropped == {"rejected": 1, "max_deliver": 1}
        letters = [line for disk in session_disks(local).values() for line in disk.dead_letters]
        assert [json.loads(line)["reason"] for line in letters] == ["rejected", "max_deliver"]
        monkeypatch.setattr("actors.broker.storage.session_stores.read_dead_letters", lambda _: letters)
        await local.admin.resend(list(letters_of(Config(), client="billing")))
        assert numbers(await drain(stream)) == numbers([rejected, refused])


@simulated
async def test_what_is_finished_after_a_lost_connection_is_not_repeated():
    async with LocalCluster() as local:
        client, stream = await join(local, partitions=1)
        await publish(local, range(4))
        _, rejected, refused = await stream.take(3)
        for link in links_of(client, stream):
            link.abort()
        await asyncio.sleep(3)
        await rejected.reject("bad")
        await refused.refuse()
        assert numbers(await drain(stream)) == [2, 3]
        assert ((await groups(local))[0]["backlog"], stream.dropped) == (0, {"rejected": 1})


@simulated
async def test_handlers_that_outlast_the_time_limit_still_make_progress():
    async with LocalCluster() as local:
        _, stream = await join(local, partitions=1, handling_time=2)
        await publish(local, range(3))
        for n in range(3):
            assert numbers(await stream.take(1)) == [n]
            await asyncio.sleep(4)
        assert await drain(stream, 3) == []


@simulated
async def test_the_only_notification_of_a_hung_member_goes_to_another():
    async with LocalCluster() as local:
        _, hung = await join(local, partitions=1, handling_time=2)
        _, standby = await join(local, partitions=1)
        await publish(local, [0])
        notification = await anext(hung)
        assert numbers(await drain(standby, 10)) == [0]
        assert notification.revoked


@simulated
async def test_a_member_that_hangs_after_a_read_has_timed_out_loses_its_batch():
    async with LocalCluster() as local:
        _, hung = await join(local, partitions=1, manual_ack=True, handling_time=2)
        _, standby = await join(local, partitions=1)
        await publish(local, [0])
        batch = [await anext(hung)]
        with pytest.raises(TimeoutError):
            batch.append(await asyncio.wait_for(anext(hung), 1))
        assert numbers(await drain(standby, 10)) == [0]
        assert batch[0].revoked


@simulated
async def test_a_member_that_waits_in_a_read_is_not_hung():
    async with LocalCluster() as local:
        _, first = await join(local, partitions=1, manual_ack=True, handling_time=2)
        _, standby = await join(local, partitions=1)
        await publish(local, [0])
        shares = await asyncio.gather(drain(first, 10), drain(standby, 10))
        assert list(map(numbers, shares)) == [[0], []]


@simulated
async def test_a_member_decodes_into_a_class_and_rejects_what_does_not_fit():
    job = make_dataclass("Job", [("n", int)])
    async with LocalCluster() as local:
        client, stream = await join(local)
        await client.publish_many({"n": n, "truck": "T1"} for n in (0.5, 1))
        assert (await anext(stream.decoded(job)))[0] == job(1)
        assert ((await groups(local))[0]["backlog"], client.dropped) == (1, {"rejected": 1})


@simulated
async def test_the_example_of_the_manual():
    [code] = manual.blocks(manual.page("reference/worker-groups.md"), "python")
    async with LocalCluster() as local:
        client, printed = local.connect(), []
        names = {"connect": lambda _: client, "url": "", "print": lambda *what: (printed.append(what), client.stop())}
        exec("async def main():\n " + code.replace("\n", "\n "), names)
        worker = asyncio.create_task(names["main"]())
        await asyncio.sleep(1)
        await publish(local, [7])
        await worker
        assert (printed, (await groups(local))[0]["backlog"]) == ([({"n": 7, "truck": "T7"}, False)], 0)


@simulated
async def test_a_steady_member_is_not_stalled_while_it_works_on_other_partitions():
    config = Config(flow=Flow(queue_messages=4, receive_window=2, stall_ms=3000), durable=Durable(queue_messages=8))
    async with LocalCluster(config=config) as local:
        _, stream = await join(local)
        publishing, taken = asyncio.create_task(publish(local, range(100))), []
        for _ in range(8):
            taken.append(await anext(stream))
            await asyncio.sleep(1.5)
        assert numbers(taken + await drain(stream)) == list(range(100))
        await publishing


@simulated
async def test_a_member_keeps_its_partition_while_it_acknowledges_a_long_batch():
    async with LocalCluster() as local:
        client, first = await join(local, partitions=1, manual_ack=True, handling_time=3)
        _, second = await join(local, partitions=1)
        await publish(local, range(12))
        for n, one in enumerate(await first.take(10)):
            assert await drain(second, 1) == []
            await one.ack()
            if n == 4:
                client.stop()
        assert numbers(await drain(second)) == [10, 11]


@pytest.mark.parametrize("finish", ["ack", "refuse"])
@simulated
async def test_a_member_keeps_a_partition_whose_unfinished_notification_a_move_has_repeated(finish):
    async with LocalCluster() as local:
        client, first = await join(local, partitions=1, manual_ack=True)
        _, second = await join(local, partitions=1)
        await publish(local, range(3))
        (current,) = await first.take(1)
        await local.admin.scale(replace=[("connection_point", 0)])
        await asyncio.sleep(1)
        client.stop()
        assert await drain(second, 5) == []
        await getattr(current, finish)()
        assert numbers(await drain(second)) == ([1, 2] if finish == "ack" else [0, 1, 2])


@simulated
async def test_a_member_that_cannot_open_its_partitions_leaves_them_to_the_others():
    async def refuse(_):
        raise OSError("too many open files")

    async with LocalCluster() as local:
        _, healthy = await join(local)
        client = await local.connect()
        client._connection._connectors = [refuse]
        async with client.subscribe("n >= 0", **GROUP):
            await publish(local, range(40))
            assert numbers(await take(healthy, 40)) == list(range(40))


@simulated
async def test_a_member_keeps_its_partitions_during_a_long_recovery():
    async with LocalCluster() as local:
        _, stream = await join(local)
        with stalled_lane(local, COORDINATOR_PEER, Peer(MATCHER, 0)):
            crash(local, connection_points_of(local)[0])
            await asyncio.sleep(12)
            assert local.status()["state"] == "recovering"
            assert len(local.status()["groups"][0]["members"]) == 1
        await stream.close()


@pytest.mark.parametrize("blocks", [False, True])
@simulated
async def test_a_member_that_nobody_reads_gives_up_its_partitions(blocks):
    flow = Flow(queue_messages=8, receive_window=4, stall_ms=11_000) if blocks else Flow()
    async with LocalCluster(config=Config(flow=flow)) as local:
        _, unread = await join(local, handling_time=300 if blocks else 5)
        _, stream = await join(local)
        taken, _ = await asyncio.gather(take(stream, 200), publish(local, range(200)))
        assert numbers(taken) == list(range(200))
        await asyncio.gather(drain(unread), drain(stream))
        assert [len(one["partitions"]) for one in (await groups(local))[0]["members"]] == [2, 2]


@pytest.mark.parametrize("has_member", [True, False])
@simulated
async def test_a_member_that_disagrees_is_refused_and_changes_nothing(has_member):
    async with LocalCluster() as local:
        _, stream = await join(local)
        await publish(local, range(5))
        if not has_member:
            await stream.close()
        others = {"filter": "n > 7", "per": "n", "partitions": 6, "durable": False, "policy": "drop_oldest"}
        for name, value in (others | {"wakes": False}).items():
            with pytest.raises(
                RefusedError, match=f"'billing' has {name}=.*, but this member asks for {name}={value!r}"
            ):
                await join(local, **{name: value})
        assert [one["backlog"] for one in await groups(local)] == [5]


@pytest.mark.parametrize("earlier", ["runs", "has left", "has left before a restart"])
@simulated
async def test_a_new_filter_replaces_the_old_one_and_the_queue_is_kept(earlier, caplog):
    async with LocalCluster() as local:
        _, old = await join(local, filter="n < 100", replace=True)
        await publish(local, [*range(20), *range(100, 120)])
        if earlier != "runs":
            await old.close()
        if earlier == "has left before a restart":
            restart_coordinator(local)
        with pytest.raises(RefusedError, match="pass replace=True"):
            await join(local, filter="n >= 50")
        with pytest.raises(RefusedError, match="use another name"):
            await join(local, filter="n >= 50", per="n", replace=True)
        _, new = await join(local, filter="n >= 50", replace=True)
        await new.close()
        _, new = await join(local, filter="n >= 50")
        await publish(local, [*range(20, 40), *range(120, 140)])
        assert await drain(old, 3) == []
        assert numbers(await drain(new)) == [*range(20), *range(120, 140)]
        assert [one["filter"] for one in await groups(local)] == ["n >= 50"]
    assert any("has replaced the group's filter" in one for one in caplog.messages) == (earlier == "runs")


@simulated
async def test_a_new_filter_that_the_broker_refuses_changes_nothing():
    async with LocalCluster() as local:
        _, old = await join(local)
        await publish(local, range(10))
        with pytest.raises(FilterError):
            await join(local, filter=f"truck == '{'x' * 20_000}'", replace=True)
        await publish(local, range(10, 20))
        assert numbers(await drain(old, 3)) == list(range(20))


@pytest.mark.parametrize(
    ("limit_s", "expires", "expected_s"), [(None, None, 30 * 86_400), (7200, None, 7200), (None, 90, 90)]
)
@simulated
async def test_a_durable_group_expires_after_30_days_or_the_clusters_limit(limit_s, expires, expected_s):
    async with LocalCluster(config=Config(durable=Durable(expires_s_max=limit_s)) if limit_s else None) as local:
        await join(local, expires=expires)
        partitions = local._assembly.roles[connection_points_of(local)[0]].machine.parts.resident_sessions.partitions
        assert [one.expires_s for one in partitions.values()] == 4 * [expected_s]


@simulated
async def test_combinations_that_cannot_work_are_refused():
    async with LocalCluster() as local:
        for options, error, text in [
            ({"group": "a/b"}, ConfigError, "1 to 48"),
            ({"partitions": 49}, ConfigError, "from 1 to 48"),
            ({"expires": 5}, ConfigError, "from 60"),
            ({"expires": "1h", "durable": False}, ConfigError, "durable is False"),
            ({"expires": "900d"}, RefusedError, "the limit is"),
            ({"initial": "valid"}, ConfigError, "retained"),
            ({"policy": "disconnect"}, PolicyError, "only block and drop_oldest"),
            ({"per": "a b"}, FilterError, "per is 'a b'"),
            ({"when": "n > 1"}, FilterError, "define a condition"),
            ({"since": "1h"}, FilterError, "cannot have a replay .* without a group$"),
            ({"handling_time": 0}, ConfigError, "handling_time in seconds is 0"),
            ({"keep": True, "durable": False}, ConfigError, "durable is False"),
            ({"filter": "n > 1 then when n > 2 per truck"}, FilterError, "a rule"),
            ({"filter": "n > $limit"}, FilterError, "context"),
            ({"filter": "n >"}, FilterError, "expected"),
        ]:
            with pytest.raises(error, match=text):
                await join(local, **options)
        assert await groups(local) == []


@simulated
async def test_a_group_that_exceeds_a_limit_leaves_nothing_behind():
    async with LocalCluster(config=Config(durable=Durable(sessions=2))) as local:
        with pytest.raises(RefusedError, match=r"durable\.sessions"):
            await join(local)
        assert (await groups(local), local.status()["durable_sessions"]) == ([], 0)


@simulated
async def test_a_group_belongs_to_its_user_and_has_its_permission():
    roles = {"all": {"publish": "all", "receive": "all"}, "some": {"receive": "n < 3"}}
    roles["few"] = {"receive": "all", "limits": {"connections": 3}}
    users = {"roles": roles, "users": {"ann": {"role": "all"}, "bob": {"role": "some"}, "cy": {"role": "few"}}}
    async with LocalCluster(users=users) as local:
        (_, ann), (client, bob) = await join(local, user="ann"), await join(local, user="bob")
        await publish(local, range(6), "ann")
        assert (numbers(await drain(ann)), numbers(await drain(bob))) == ([0, 1, 2, 3, 4, 5], [0, 1, 2])
        await asyncio.gather(ann.close(), bob.close())
        await client.delete_group("billing")
        with pytest.raises(RefusedError, match=r"limits\.connections"):
            await join(local, user="cy")
        assert [one["user"] for one in await groups(local)] == ["ann"]


@simulated
async def test_a_group_shares_the_results_of_a_condition():
    async with LocalCluster() as local:
        client, first = await join(local, filter='condition == "high"', wakes=False)
        _, second = await join(local, filter='condition == "high"', wakes=False)
        await client.define("high", "exists n", when="n >= 0", per="truck")
        await publish(local, range(40))
        shares = [await drain(first), await drain(second)]
        assert all(shares)
        assert sorted(one.per for share in shares for one in share) == sorted(f"T{n}" for n in range(20))


def test_a_blocking_member_acknowledges_only_what_it_has_returned():
    with blocking_program() as program:
        client = program.connect(None)
        with client.subscribe("exists n", **GROUP) as stream:
            program.run(program.publish(6, truck="T1"))
            assert numbers([stream.get(), stream.get(timeout_s=0), *stream.take(1)]) == [0, 1, 2]
            program.run(stream._take(1, None))  # the stop comes during a fetch
            client.stop()
            assert list(stream) == []
        other = program.connect(None)
        with other.subscribe("exists n", **GROUP) as stream:
            assert numbers(stream.take()) == [3, 4, 5]
        other.delete_group("billing")
        assert program.local.status()["durable_sessions"] == 0
        client.close()
        other.close()


def test_a_member_runs_on_uvloop():
    async def scenario():
        async with LocalCluster() as local:
            client, stream = await join(local)
            await publish(local, range(8))
            assert numbers(await take(stream, 8)) == list(range(8))
            await client.close()

    uvloop.run(scenario())


@simulated
async def test_a_cumulative_acknowledgement_spares_a_revoked_notification():
    async with LocalCluster() as local:
        client, stream = await join(local, partitions=2, manual_ack=True)
        await publish(local, range(8))
        await asyncio.sleep(1)
        skipped, finished = await anext(stream), set()
        client._channel.link.abort()
        await asyncio.sleep(0)
        assert skipped.revoked
        while len(finished) < 8:
            one = await asyncio.wait_for(anext(stream), 15)
            finished.add(one.attributes["n"])
            await one.ack(upto=True)


@simulated
async def test_a_window_of_one_retries_in_order():
    async with LocalCluster() as local:
        client = await local.connect("lab", durable=True, manual_ack=True, receive_window=1)
        stream, seen = await client.subscribe("n >= 0"), []
        await publish(local, range(2))
        for _ in range(5):
            seen.append((one := await anext(stream)).attributes["n"])
            await (one.refuse() if len(seen) < 4 else one.ack())
        assert seen == [0, 0, 0, 0, 1]


@simulated
async def test_an_idle_member_is_not_taken_for_busy():
    async with LocalCluster() as local:
        (_, idle), (_, other) = await join(local), await join(local)
        await drain(other, 15)
        await publish(local, range(40))
        taken = await drain(other, 3)
        assert 0 < len(taken) < 40
        assert numbers(taken + await drain(idle)) == list(range(40))


@pytest.mark.parametrize(("options", "count"), [({"expires": 60}, 1), ({"expires": "8d"}, 0), ({}, 0)])
@simulated
async def test_a_member_that_lowers_the_expiry_is_warned_and_logged(caplog, monkeypatch, options, count):
    logged = []
    monkeypatch.setattr("cluster.coordinator.groups.Log", lambda text: logged.append(text) or Log(text))
    async with LocalCluster() as local:
        for given in ({"expires": "7d"}, options):
            _, stream = await join(local, **given)
            await asyncio.sleep(3)
            await stream.close()
        assert caplog.text.count("lowers `expires` for the whole group, from 604800 s to 60 s") == count
        assert ["has lowered the expiry of group billing" in line for line in logged] == [True] * count


@pytest.mark.parametrize("delay", [0, "1h"])
@simulated
async def test_refused_readings_do_not_hold_up_the_other_keys_of_their_partition(delay):
    async with LocalCluster() as local, local.connect() as publisher:
        _client, stream = await join(local, partitions=24, manual_ack=True)
        await publisher.publish_many({"n": n, "truck": "broken"} for n in range(200))
        await publisher.publish_many({"n": n, "truck": f"T{n}"} for n in range(240))
        handled = set()
        while taken := await drain(stream, 2):
            for one in taken:
                if one.attributes["truck"] != "broken":
                    handled.add(one.attributes["n"])
                    await one.ack()
                elif delay or not one.redelivered:
                    await one.refuse(delay)
                else:
                    await one.refuse("1h")
        assert handled == set(range(240))


@simulated
async def test_a_member_that_refuses_everything_pauses_after_about_its_window():
    async with LocalCluster() as local, local.connect(receive_window=40) as client:
        stream = await client.subscribe("n >= 0", **GROUP, manual_ack=True)
        await publish(local, range(1000))
        refused = 0
        while taken := await drain(stream, 2):
            for one in taken:
                await one.refuse("1h")
            refused += len(taken)
        assert 40 <= refused <= 2 * 40
