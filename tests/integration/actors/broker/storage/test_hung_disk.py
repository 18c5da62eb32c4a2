"""A hung disk is reported by each writer, until it responds again."""

import asyncio
import os
import threading
from types import SimpleNamespace

import pytest

from actors.broker.storage import waiting
from actors.broker.storage.session_store import SessionStore
from actors.broker.storage.store import CoordinatorStore
from actors.broker.uplink.outbox_file import OutboxFile
from cluster import connect
from cluster.output.slot_writer import SlotWriter
from tests.support.brokers.edge import edge_broker
from tests.support.brokers.gateway import gateway
from tests.support.conversation import conversation
from tests.support.waiting import until


def test_a_slow_call_and_a_suspended_process_are_not_reported(monkeypatch):
    now_s, causes = 0, []
    monkeypatch.setattr(waiting, "time", SimpleNamespace(monotonic=lambda: now_s))
    wait = waiting.StoreWait("the test", causes.append)
    with wait.watched():
        for now_s in [*range(10), *range(600, 630)]:
            with wait.watched():  # another thread's calls succeed
                wait.watch()
            assert causes == ["disk_hung"] * (now_s >= 620)
    assert causes == ["disk_hung", ""]


@pytest.mark.full
@conversation
async def test_every_writer_is_named_and_resumes(tmp_path, monkeypatch, caplog):
    responds = threading.Event()

    def hang(owner, name):
        real = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: responds.wait() and real(*arguments))

    def hung():
        return "".join(one.text for one in home.coordinator.faults() if one.name == "disk_hung")

    async with (
        edge_broker(tmp_path / "home", output={"path": "output"}) as home,
        edge_broker(tmp_path / "city") as city,
        gateway(tmp_path, home, city.url) as link,
        connect(home.url, client_id="lab", durable=True) as lab,
    ):
        await lab.subscribe("exists n")
        await link.up.subscribed()
        monkeypatch.setattr(waiting, "HUNG_S", 0.3)
        hang(os, "fdatasync" if hasattr(os, "fdatasync") else "fsync")
        for owner, name in ((SessionStore, "write"), (CoordinatorStore, "write"), (OutboxFile, "transaction")):
            hang(owner, name)
        try:
            requests = asyncio.gather(lab.publish({"n": 1}, ack="stored"), home.admin.scale(exit_points=2))
            await until(lambda: all(one in hung() for one in ("coordinator", "connection_point 0", "exit_point 0")))
            await until(lambda: "does not respond" in str(link.up.status().problems))
            assert "THE DISK DOES NOT RESPOND" in str((await home.admin.status())["health"])
        finally:
            responds.set()
        await requests
        await until(lambda: not hung() and not link.up.status().problems)
        assert not home.coordinator.status()["recovered"]
    for writer in ("coordinator 0", "connection_point 0", "exit_point 0", "the outbox"):
        assert f"{writer} waits for the disk" in caplog.text
        assert f"{writer} can use the disk again" in caplog.text


@pytest.mark.full
@conversation
async def test_an_append_that_blocks_the_event_loop_is_logged(tmp_path, monkeypatch):
    logged, append = threading.Event(), SlotWriter.append
    monkeypatch.setattr("actors.broker.storage.output_writer.STEP_S_MAX", 0.05)
    async with edge_broker(tmp_path, output={"path": "output", "all": True}) as home, connect(home.url) as lab:
        monkeypatch.setattr(waiting, "HUNG_S", 0.2)
        monkeypatch.setattr(waiting, "log", SimpleNamespace(warning=lambda *_: logged.set()))
        monkeypatch.setattr(SlotWriter, "append", lambda *arguments: logged.wait(10) and append(*arguments))
        await lab.publish({"n": 1})
        assert logged.is_set()
