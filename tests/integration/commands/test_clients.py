"""`kittiwake clients` against an edge, and the log of who has changed what."""

import asyncio
import logging
import re
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from actors.broker.process.logs import account
from actors.broker.storage import users_file
from actors.cli import main
from cluster.client import connect
from cluster.mqtt.packets import DisconnectPacket, PublishPacket, Will
from cluster.mqtt.reasons import Reason
from tests.support.brokers.edge import write_users
from tests.support.brokers.edge_commands import edge, write
from tests.support.clients.cli import without_name
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.support.waiting import until


@pytest.fixture
def changes(caplog):
    """Return the lines about changes so far, each from the author's name on."""
    caplog.set_level(logging.INFO, "kittiwake")
    return lambda: [one.getMessage().partition("change by ")[2] for one in caplog.records if hasattr(one, "is_audit")]


@pytest.fixture
def kittiwake(tmp_path):
    async def run(*words, code=0):
        words = [*words, "--config", str(tmp_path / "edge.yaml")]
        result = await asyncio.to_thread(CliRunner().invoke, main, words, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return without_name(result.output)

    return run


async def device(broker, name, **fields):
    return await Device(5 if fields.get("clean_start", True) else 4).connect(
        int(broker.mqtt_addresses[0].rpartition(":")[2]), name, **fields
    )


@conversation
async def test_a_client_is_found_disconnected_and_deleted(tmp_path, kittiwake, changes):
    async with edge(write(tmp_path)) as broker:
        await (watcher := await device(broker, "watcher")).subscribe("state/#")
        kicked = await device(broker, "kicked", will=Will("state/kicked", b"offline", 1))
        await (retired := await device(broker, "retired", clean_start=False)).subscribe("commands")
        assert await kittiwake("clients", "disconnect", "retired") == "disconnected retired\n"
        await retired.ended()
        watcher.send(PublishPacket("commands", b"stale", qos=1, packet_id=1), PublishPacket("state/x", b""))
        await watcher.message()

        assert (await kittiwake("clients")).endswith("\n3 clients\n")
        assert (await kittiwake("clients", "--top", "2")).endswith("\nthe first 2 of 3 clients\n")
        assert (await kittiwake("clients", "list", "127.0.0")).endswith("\n2 clients\n")
        _, row, _ = (await kittiwake("clients", "list", "ED", "--offline")).splitlines()
        assert row.split() == ["retired", "offline", "durable", "-", "1", "1", "0"]

        await kittiwake("clients", "disconnect", "kicked")
        assert (await kicked.get(DisconnectPacket)).reason == Reason.ADMINISTRATIVE_ACTION
        assert await watcher.message() == ("state/kicked", b"offline")
        assert "is connected" in await kittiwake("clients", "disconnect", "retired", code=1)
        assert await kittiwake("clients", "delete", "retired") == "deleted retired, with 1 unread notification\n"
        assert "there is no session" in await kittiwake("clients", "delete", "retired", code=1)
    async with edge(write(tmp_path)) as broker:
        assert not (await device(broker, "retired", clean_start=False)).answer.session_present
    await Device.close_all()
    assert changes() == [
        f"{account()!r}: disconnecting the client 'retired'",
        f"{account()!r}: disconnected the client 'retired'",
        f"{account()!r}: disconnecting the client 'kicked'",
        f"{account()!r}: disconnected the client 'kicked'",
        f"{account()!r}: disconnecting the client 'retired'",
        f"{account()!r}: deleting the session 'retired'",
        f"{account()!r}: deleted the session 'retired', with 1 unread notification",
        f"{account()!r}: deleting the session 'retired'",
    ]


@conversation
async def test_a_bulk_deletion_shows_first_what_it_deletes(tmp_path, kittiwake, changes, monkeypatch):
    monkeypatch.setattr("cluster.connection_point.ending_clients.BATCH", 2)
    monkeypatch.setattr("cluster.admin.CONFIRMED_BATCH", 2)
    async with edge(write(tmp_path)) as broker:
        for name in (*(f"old/{number}" for number in range(22)), "old/_sink/chat", "other"):
            await device(broker, name, clean_start=False)
        await broker.admin.disconnect("old/0")
        for words in ((), ("--prefix", ""), ("old/1", "--prefix", "old/"), ("old/1", "--offline")):
            await kittiwake("clients", "delete", *words, code=2)
        shown = await kittiwake("clients", "delete", "--prefix", "old/", code=1)
        for text in ("keeping 1 session", "22 sessions", "21 clients", "  old/0\n", "  and 2 more\n", "--yes"):
            assert text in shown
        assert "deleted 1 session " in await kittiwake("clients", "delete", "--prefix", "old/", "--offline", "--yes")
        assert "deleted 21 sessions" in await kittiwake("clients", "delete", "--prefix", "old/", "--yes")
        assert "no session" in await kittiwake("clients", "delete", "--prefix", "old/", "--yes", code=1)
        assert "sink prune" in await kittiwake("clients", "delete", "old/_sink/chat", code=1)
        left = (await broker.admin.clients(order="name"))["clients"]
        assert [one["client_id"] for one in left] == ["old/_sink/chat", "other"]
    await Device.close_all()
    lines = [one.partition(": ")[2] for one in changes()[2:]]
    batches = [re.fullmatch(r"deleted (\d) sessions? whose id begins with 'old/'", one) for one in lines]
    assert sum(int(batch[1]) for batch in batches if batch) == 21
    assert [line for line, batch in zip(lines, batches, strict=True) if not batch] == [
        "deleting the offline sessions whose id begins with 'old/'",
        "deleted 1 offline session whose id begins with 'old/'",
        "deleting the sessions whose id begins with 'old/'",
        "deleting the session 'old/_sink/chat'",
    ]


@conversation
async def test_a_bulk_deletion_takes_no_session_that_was_not_confirmed(tmp_path, kittiwake, monkeypatch):
    async def change_the_clients():
        await broker.admin.disconnect("pump-10")
        await device(broker, "pump-11", clean_start=False)

    async with edge(write(tmp_path)) as broker:
        loop = asyncio.get_running_loop()
        for name in ("pump-1", "pump-10", "pump-11"):
            await device(broker, name, clean_start=False)
        for name in ("pump-1", "pump-11"):
            await broker.admin.disconnect(name)
        monkeypatch.setattr("actors.tools.commands.clients.sys", Mock())  # a terminal
        monkeypatch.setattr(
            "click.confirm", lambda *_, **__: asyncio.run_coroutine_threadsafe(change_the_clients(), loop).result()
        )
        shown = await kittiwake("clients", "delete", "--prefix", "pump-1", "--offline")
        assert "skipped 1 session that had ended or connected meanwhile\ndeleted 1 session " in shown
        left = (await broker.admin.clients(order="name"))["clients"]
        assert [one["client_id"] for one in left] == ["pump-10", "pump-11"]
    await Device.close_all()


@conversation
async def test_each_way_in_is_logged_once_and_without_secrets(tmp_path, kittiwake, changes, caplog, monkeypatch):
    monkeypatch.setattr(users_file, "POLL_S", 0.01)
    (data := tmp_path / "data").mkdir(mode=0o700)
    write_users(data, ana={"receive": "all", "define": "all"})
    file, rule = repr(f"an edit of {data / 'users.yaml'}"), "t > 1 then when t > 5 per id"
    async with edge(write(tmp_path, conditions={"set": rule})) as broker:
        write_users(data, ana={"receive": "all", "publish": "all", "define": "all"})
        await until(lambda: len(changes()) == 3)
        secret = (await kittiwake("user", "add", "bo", "--role", "ana")).split("standard output\n")[1].split()[0]
        async with connect(broker.url, user="ana", password="ana", client_id="ana/lab") as client:
            await client.define("warm", rule)
            await client.define("warm", rule)
        await broker.admin.undefine("warm")
    async with edge(write(tmp_path, conditions={"set": rule})):
        pass
    await kittiwake("user", "disable", "bo")
    async with edge(write(tmp_path)):
        pass
    assert changes() == [
        f"'the configuration': defined the condition 'set' as {rule!r}",
        f"{file}: added the role 'ana'; added the user 'ana' (role 'ana')",
        f"{file}: changed the role 'ana' (publish)",
        f"{account()!r}: added the user 'bo' (role 'ana')",
        f"'client ana/lab from 127.0.0.1': defined the condition 'warm' as {rule!r}",
        f"{account()!r}: removed the condition 'warm'",
        "'the configuration': removed the condition 'set'",
        f"{file}: changed the user 'bo' (disabled)",
    ]
    assert secret not in caplog.text
    assert "sha256" not in caplog.text
