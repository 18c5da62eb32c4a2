"""`kittiwake sub --durable` against a real broker."""

import asyncio
import json

import pytest

from actors.tools.commands import running, subscribe
from cluster.client import connect
from tests.support.brokers.edge import edge_broker
from tests.support.clients.cli import kittiwake
from tests.support.conversation import conversation


@pytest.fixture
def sub(monkeypatch):
    monkeypatch.setattr(running, "SIGNALS", ())  # the command runs in a thread

    async def run(broker, *words):
        result = await asyncio.to_thread(kittiwake, "sub", "--url", broker.url, "--client-id", "lab", *words)
        return result.exit_code, [json.loads(line)["n"] for line in result.stdout.splitlines()], result.stderr

    return run


@conversation
async def test_a_second_run_prints_what_the_first_has_not_written(tmp_path, sub, monkeypatch):
    def closed_pipe(data):
        raise BrokenPipeError

    words = "n > 0", "n > 100", "--durable", "--initial", "valid", "--limit"
    async with edge_broker(tmp_path) as broker, connect(broker.url) as sensor:
        await sensor.publish({"n": 1}, valid_for=60)
        assert await sub(broker, *words, "1") == (0, [1], "new durable session lab\nsubscribed\n")
        await sensor.publish_many({"n": n} for n in range(2, 7))
        assert await sub(broker, *words, "2") == (0, [2, 3], "resuming the durable session lab\nsubscribed\n")
        with monkeypatch.context() as patch:
            patch.setattr(subscribe, "_write", closed_pipe)
            assert (await sub(broker, *words, "2"))[:2] == (0, [])
        for other in (["n > 0"], ["n > 5", "n > 100"], [*words[:2], "--no-wake"], [*words[:2], "--policy=drop_oldest"]):
            code, _, message = await sub(broker, "--durable", *other)
            assert (code, "\n  'n > 0' --policy block\n  'n > 100' --policy block\n" in message) == (1, True)
        assert (await sub(broker, *words, "3"))[1] == [4, 5, 6]
        async with connect(broker.url, client_id="lab", durable=True) as lab:
            assert sorted(lab.held.values()) == ["n > 0", "n > 100"]
        assert await sub(broker, "--end-session") == (0, [], "deleted the durable session lab\n")
        assert await sub(broker, "--end-session") == (0, [], "there is no durable session lab\n")


@pytest.mark.full
@conversation
async def test_a_group_is_read_and_deleted(tmp_path, sub):
    words = "--group", "billing", "--per", "truck", "--durable", "--limit", "2"
    async with edge_broker(tmp_path) as broker, connect(broker.url) as sensor:
        await (await sensor.subscribe("n > 0", group="billing", per="truck", durable=True)).close()
        await sensor.publish_many({"n": n, "truck": "T1"} for n in range(1, 6))
        for expected in ([1, 2], [3, 4]):
            assert await sub(broker, "n>0", *words) == (0, expected, "subscribed\n")
        code, _, message = await sub(broker, "n > 1", *words)
        assert (code, "has filter='n > 0'" in message) == (1, True)
        assert (await sub(broker, "--group", "billing", "--end-session"))[0] == 0
        await (await sensor.subscribe("n > 1", group="billing")).close()


@pytest.mark.full(after=1)
@pytest.mark.parametrize(
    "words", [["n > 0", "--no-wake"], ["n > 0 then when n > 0 per n lifetime 1h"], ["n > $least", "--context=least=0"]]
)
@conversation
async def test_every_kind_of_subscription_is_resumed(tmp_path, sub, monkeypatch, words):
    monkeypatch.setattr(subscribe, "_event", lambda one: one.attributes)
    async with edge_broker(tmp_path) as broker, connect(broker.url) as sensor:
        for n in (1, 2):
            await sensor.publish({"n": n}, valid_for=60)
            assert (await sub(broker, *words, "--durable", "--initial=valid", "--limit=1"))[:2] == (0, [n])


@pytest.mark.slow
@conversation
async def test_the_past_is_printed_once(tmp_path, sub):
    async with edge_broker(tmp_path, output={"path": "out", "all": True}) as broker, connect(broker.url) as sensor:
        await sensor.publish_many(({"n": n} for n in range(4)), ack="stored")
        for expected in ([0, 1], [2, 3]):
            assert (await sub(broker, "--durable", "--since=1h", "--limit=2"))[:2] == (0, expected)


@pytest.mark.parametrize("words", [["--durable"], ["--end-session"], ["--expires", "1h"]])
def test_a_missing_option_is_named(words):
    result = kittiwake("sub", *words)
    assert (result.exit_code, " need" in result.stderr) == (2, True)
