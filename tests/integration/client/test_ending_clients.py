"""An operator disconnects clients and deletes sessions at several connection points, also while they move."""

import asyncio
import json

import pytest

from cluster import admin
from cluster.client import connect_sync
from cluster.connection_point import ending_clients
from cluster.connection_point.state.prefix_index import PrefixIndex
from cluster.errors import KittiwakeError
from cluster.messages import CONNECTION_POINT, Explained, Relay
from cluster.mqtt.packets import DisconnectPacket, Properties, Will
from cluster.mqtt.reasons import Reason
from cluster.testing import LocalCluster
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.support.waiting import until

PERSISTENT = {"clean_start": False, "properties": Properties(session_expiry_interval=600)}


async def listed(cluster):
    return [one["client_id"] for one in (await cluster.admin.clients(order="name"))["clients"]]


async def leave_session(cluster, client_id, connection_point=0):
    async with cluster.connect(client_id, durable=True, connection_point=connection_point) as client:
        await client.subscribe("x > 0", keep=True)


@pytest.mark.parametrize("action", ["disconnect", "delete_session"])
@conversation
async def test_a_forwarded_device_is_ended_and_its_will_is_published(action):
    async with LocalCluster(connection_points=2) as cluster:
        home, other = [await cluster.listen_mqtt(connection_point=index) for index in (0, 1)]
        await (watcher := await Device().connect(home, "watcher")).subscribe("state")
        await Device().connect(home, "device", **PERSISTENT)
        device = await Device().connect(other, "device", will=Will("state", b"offline", 1), **PERSISTENT)
        assert await getattr(cluster.admin, action)("device") is not None
        assert (await device.get(DisconnectPacket)).reason == Reason.ADMINISTRATIVE_ACTION
        assert await watcher.message() == ("state", b"offline")
        assert (await Device().connect(other, "device", **PERSISTENT)).answer.session_present == (
            action == "disconnect"
        )
        await Device.close_all()


@conversation
async def test_an_sdk_client_reconnects_and_learns_what_was_deleted():
    async with LocalCluster() as cluster, cluster.connect("publisher") as publisher:
        subscription = await publisher.subscribe("y > 0")
        await leave_session(cluster, "lab")
        before = (await cluster.admin.clients("publisher"))["clients"][0]["client"]
        assert await cluster.admin.disconnect("publisher")
        await publisher.publish({"x": 1})
        assert (await cluster.admin.clients("publisher"))["clients"][0]["client"] != before
        await subscription.close()
        assert await cluster.admin.delete_session("lab") == 1
        async with cluster.connect("lab", durable=True) as client:
            await until(lambda: client.dropped.get("deleted") == 1)
            assert not client.resumed


@conversation
async def test_internal_sessions_are_never_deleted_by_a_prefix():
    async with LocalCluster() as cluster:
        await cluster.admin.define("warm", "t > 1 then when t > 5 per id")
        for client_id in ("c/_sink/chat", "c/link/to/cloud", "c/device", "kittiwake/ngsi"):
            await leave_session(cluster, client_id)
        async with cluster.connect("member") as member:
            await member.subscribe("x > 0", group="billing", durable=True)
            before = await listed(cluster)
            for prefix in ("c", "k", "$"):
                assert (await cluster.admin.delete_sessions(prefix))["internal"]
            assert await listed(cluster) == [one for one in before if one != "c/device"]
            for client_id in ("c/_sink/chat", "condition/warm", "kittiwake/ngsi", "$group/billing/0"):
                with pytest.raises(KittiwakeError, match=r"belongs to|worker group"):
                    await cluster.admin.delete_session(client_id)
            with pytest.raises(KittiwakeError, match="condition"):
                await cluster.admin.disconnect("condition/warm")
            assert await cluster.admin.delete_session("c/link/to/cloud") == 0


@pytest.mark.parametrize("passed", range(4))
@conversation
async def test_no_session_escapes_a_deletion_by_moving(passed, monkeypatch):
    """Stall a scale-in after some messages between the connection points, so that the deletion meets each phase."""
    monkeypatch.setattr(admin, "DRAIN_POLL_S", 0.01)
    async with LocalCluster(connection_points=2) as cluster:
        for client_id in ("old/1", "old/2", "kept"):
            await leave_session(cluster, client_id, connection_point=1)
        put, seen, held, answers = cluster._assembly._put, [], [], []

        def stall(sender, receiver, message):
            if isinstance(message, Explained):
                answers.append(json.loads(message.document))
            if isinstance(message, Relay) and sender.layer == CONNECTION_POINT:
                seen.append(message)
                if len(seen) > passed:
                    return held.append((sender, receiver, message))
            return put(sender, receiver, message)

        cluster._assembly._put = stall
        operation = await cluster.admin.scale(connection_points=1, wait=False)
        await until(lambda: held)
        deletion = asyncio.create_task(cluster.admin.delete_sessions("old/"))
        await until(lambda: len(answers) >= 2)
        assert any(one["busy"] for one in answers)
        cluster._assembly._put = put
        for one in held:
            put(*one)
        assert (await deletion)["sessions"] == 2
        assert (await cluster.admin.wait(operation["number"]))["state"] == "done"
        assert await listed(cluster) == ["kept"]


@conversation
async def test_a_bulk_deletion_scans_once_and_finds_the_sessions_that_arrive_meanwhile(monkeypatch):
    select, examined = ending_clients._select, []
    monkeypatch.setattr(ending_clients, "BATCH", 2)
    monkeypatch.setattr(
        ending_clients, "_select", lambda request, sessions: examined.extend(sessions) or select(request, sessions)
    )
    async with LocalCluster() as cluster:
        for client_id in (*(f"old/{number:02}" for number in range(20)), "other"):
            await leave_session(cluster, client_id)
        request = cluster.admin._request

        async def arrive_after_first(command, arguments):
            answer = await request(command, arguments)
            if command == "end_clients" and not arguments.after:
                await leave_session(cluster, "old/10a")
            return answer

        monkeypatch.setattr(cluster.admin, "_request", arrive_after_first)
        assert (await cluster.admin.delete_sessions("old/"))["sessions"] == 21
        assert len(examined) == 2 * 21
        assert await listed(cluster) == ["other"]


@conversation
async def test_a_preview_lists_every_session_once_and_its_deletion_takes_no_other(monkeypatch):
    monkeypatch.setattr(ending_clients, "BATCH", 2)
    monkeypatch.setattr(admin, "CONFIRMED_BATCH", 2)
    async with LocalCluster(connection_points=2) as cluster, cluster.connect("old/7"):
        names = [f"old/{number}" for number in range(7)]
        for number, client_id in enumerate(names):
            await leave_session(cluster, client_id, connection_point=int(number % 3 == 0))
        found = await cluster.admin.delete_sessions("old/", preview=True)
        assert (found["client_ids"], found["sessions"], found["connected"]) == ([*names, "old/7"], 8, 1)
        await leave_session(cluster, "old/3a")
        assert (await cluster.admin.delete_sessions("old/", only=[]))["sessions"] == 0
        assert (await cluster.admin.delete_sessions("old/", only=found["client_ids"]))["sessions"] == 8
        assert [one for one in await listed(cluster) if one != "old/7"] == ["old/3a"]  # the SDK may have reconnected


def test_a_batch_has_all_sessions_of_its_last_client_id():
    index = PrefixIndex([("c", 4), ("b", 2), ("a", 1), ("b", 3)], 0)
    assert index.batch("", 2) == ([("a", 1), ("b", 2), ("b", 3)], "b")
    assert [index.batch(after, 2) for after in "bc"] == [([("c", 4)], None), ([], None)]


def test_a_blocking_program_can_do_the_same():
    with LocalCluster() as cluster:
        with connect_sync(cluster.url, client_id="old/1", durable=True):
            assert cluster.run(cluster.admin.disconnect("old/1"))
        assert cluster.run(cluster.admin.delete_sessions("old/"))["examples"] == ["old/1"]
