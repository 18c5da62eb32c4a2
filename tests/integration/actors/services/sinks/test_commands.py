"""The configuration of sinks, their process, and the commands `sink` and `dead-letters`."""

import asyncio
import json
import os
import signal

import aiomqtt
import pytest
import yaml
from click.testing import CliRunner

from actors.broker.edge.broker import single_process_broker
from actors.cli import main
from actors.services.sinks.supervisor import running_sinks
from actors.tools.commands.dead_letters import _readable
from actors.tools.commands.sink import _show
from cluster.config import load_config
from cluster.errors import ConfigError
from cluster.wire.content import payload_attributes
from tests.support.brokers.edge import edge_broker
from tests.support.sinks import Receiver, letters, numbered, publish, running
from tests.support.waiting import until

HOOK = "webhook: {url: 'http://127.0.0.1/'}"


@pytest.mark.parametrize(
    ("sink", "message"),
    [
        ("{filter: n > 1}", "sinks.a: needs exactly one of webhook, apprise"),
        ("{filter: n > 1, webhook: {ulr: x}}", r"sinks.a.webhook.ulr: no such key \(did you mean url"),
        ("{filter: n > 1, webhook: {}}", "sinks.a.webhook: needs exactly one of url and url_file"),
        ("{filter: n > 1, webhook: {url: 'file:///x'}}", "must begin with http"),
        ("{filter: n > 1, webhook: {url: 'http://a', proxy: 'b:3128'}}", "webhook.proxy: must begin with http://"),
        ("{filter: n > 1, webhook: {url: 'http://a', proxy: 'http://b', proxy_file: c}}", "at most one of proxy"),
        ("{filter: n > 1, webhook: {url: 'http://a', accepted_statuses: [404], refused_statuses: [404]}}", "also in"),
        (f"{{filter: n >> 1, {HOOK}}}", "sinks.a.filter: "),
        (f"{{filter: n > $limit, {HOOK}}}", "cannot have \\$names"),
        (f"{{filter: n > 1 then lifetime 1h, {HOOK}}}", "does not end"),
        (f"{{filter: n > 1 since 1h, {HOOK}}}", "only with output.path"),
        (f"{{filter: n > 1, user: ana, {HOOK}}}", "must be set together"),
        ("{filter: n > 1, postgres: {url: x, table: r, columns: {n: 'int; x'}}}", "columns.n: 'int; x' is not a SQL"),
    ],
)
def test_a_wrong_sink_is_refused_with_its_line(tmp_path, sink, message):
    (tmp_path / "c.yaml").write_text(f"sinks:\n  a: {sink}\n")
    with pytest.raises(ConfigError, match=f"c.yaml:2: .*{message}"):
        load_config(tmp_path / "c.yaml")


@pytest.mark.parametrize("key", ["proxy", "proxy_file"])
def test_a_webhook_uses_its_configured_proxy_and_statuses(tmp_path, monkeypatch, key):
    monkeypatch.setattr("actors.tools.commands.running.SIGNALS", ())

    async def scenario():
        async with Receiver(lambda _: 404) as proxy, Receiver() as target:
            (tmp_path / "proxy.url").write_text(f"http://u:p@127.0.0.1:{proxy.port}\n")
            value = "proxy.url" if key == "proxy_file" else f"http://127.0.0.1:{proxy.port}"
            webhook = {"url": target.url, key: value, "accepted_statuses": [404]}
            (tmp_path / "c.yaml").write_text(yaml.safe_dump({"sinks": {"a": {"filter": "*", "webhook": webhook}}}))
            arguments = ["sink", "test", "a", '{"n": 1}', "--config", str(tmp_path / "c.yaml")]
            result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
            assert result.exit_code == 0, result.output
            (request,) = proxy.requests
            assert (request.headers["Host"], target.requests) == (f"127.0.0.1:{target.port}", [])
            assert request.headers.get("Proxy-Authorization") == ("Basic dTpw" if key == "proxy_file" else None)

    asyncio.run(scenario())


@pytest.mark.full
def test_gaps_in_the_stored_past_are_listed_apart_from_drops(tmp_path, capsys):
    async def scenario():
        async with Receiver() as receiver:
            sinks = {"a": {"filter": "exists n since 1h", "webhook": {"url": receiver.url}}}
            async with edge_broker(tmp_path) as broker:
                await publish(broker, numbered(1))  # which nothing stores
            output = {"path": "output", "all": True}
            async with edge_broker(tmp_path, sinks=sinks, output=output) as broker, running(broker, "a") as sink:
                await until(lambda: sink.progress.gaps)
                _show({"a": sink.report()}, as_json=False)

    asyncio.run(scenario())
    assert capsys.readouterr().out.split()[-4:] == ["0", "and", "1", "gap"]


def test_cut_and_undecoded_payloads_are_counted_and_logged(tmp_path, capsys, caplog):
    async def scenario():
        async with Receiver() as receiver:
            sinks = {"a": {"filter": "*", "webhook": {"url": receiver.url}}}
            async with edge_broker(tmp_path, sinks=sinks) as broker, running(broker, "a") as sink:
                async with aiomqtt.Client("127.0.0.1", broker.mqtt_port) as device:
                    for payload in (json.dumps({"samples": [1] * 300}), b"\xff\xd8\xff\xe0", "21.7", ""):
                        await device.publish("t", payload, qos=1)
                await until(lambda: sink.progress.delivered == 4)
                _show({"a": sink.report()}, as_json=False)

    asyncio.run(scenario())
    assert "4 (2 incomplete)" in capsys.readouterr().out
    assert "sink a: the attributes of a message on 't' are cut at a limit" in caplog.text


@pytest.mark.parametrize(
    ("payload", "shown"), [(b"21.70", {"payload": "21.70"}), (b"\xff", {"payload_base64": "/w=="})]
)
def test_a_dead_letter_shows_its_payload(payload, shown):
    line = json.dumps({"attributes": {**payload_attributes(payload, 1, False, 100), "topic": "t"}}).encode()
    assert json.loads(_readable(line)) == {"attributes": {"topic": "t"}, **shown}


@pytest.mark.slow
def test_the_sink_process_and_its_commands(tmp_path, monkeypatch):
    path, log = tmp_path / "c.yaml", []
    monkeypatch.setattr("actors.tools.commands.running.SIGNALS", ())  # the commands run in a thread

    def configure(**sinks):
        ports = {"client_port": {"port": 0}, "mqtt": {"port": 0}, "metrics": {"enabled": False}}
        path.write_text(yaml.safe_dump({"data_directory": "data", "sinks": sinks, **ports}))

    async def kittiwake(*arguments, code=0):
        arguments = [*arguments, "--config", str(path)]
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result.output

    async def scenario():
        async with Receiver(lambda request: 400 if request.attributes["n"] == 1 else 200) as receiver:
            (tmp_path / "hook.url").write_text(receiver.url + "\n")
            chat = {"filter": "exists n", "webhook": {"url_file": "hook.url", "give_up_s": "2h"}}
            configure(chat=chat, broken={"filter": "*", "webhook": {"url_file": "missing.url"}})
            assert "accepted the example" in await kittiwake("sink", "test", "chat", '{"n": -1}')
            assert "status 400" in await kittiwake("sink", "test", "chat", '{"n": 1}', code=1)
            async with single_process_broker(load_config(path)) as broker, running_sinks(broker.config, log.append):
                reports = broker.coordinator.sinks
                await publish(broker, numbered(3))
                await until(lambda: letters(broker) and reports.answer()["sinks"]["chat"]["delivered"] == 2)
                listed = await kittiwake("sink", "list", code=1)
                assert "missing.url: No such file" in listed
                assert "s3cret" not in listed
                assert "sink broken has failed" in await kittiwake("status", code=1)
                series = {(one.metric.name, *one.labels): one.value for one in reports.series()}
                assert series["kittiwake_sink_notifications_total", "chat", "dead_letter"] == 1
                assert (series["kittiwake_sink_up", "chat"], series["kittiwake_sink_up", "broken"]) == (1, 0)

                os.kill(reports.answer()["pid"], signal.SIGKILL)
                assert json.loads(await kittiwake("dead-letters", "list", "chat"))["attributes"] == {"n": 1}
                receiver.respond = lambda _: 200
                assert "resent 1 dead letter of chat" in await kittiwake("dead-letters", "resend", "chat")
                assert "resent 0" in await kittiwake("dead-letters", "resend", "chat")
                assert await kittiwake("store", "dead-letters") == ""
                await until(lambda: receiver.numbers == [-1, 0, 2, 1])
                assert receiver.requests[-1].headers["webhook-id"] == receiver.requests[-3].headers["webhook-id"]

                configure(chat=chat, added={"filter": "exists m", "webhook": {"url": receiver.url}})
                assert "added" in await kittiwake("sink", "reload")
                await publish(broker, [{"m": 1}])
                await until(lambda: len(log) == 2 and receiver.accepted[-1].attributes == {"m": 1})
                assert (await kittiwake("sink", "prune")).splitlines() == [
                    f"kittiwake: cluster 'local', data in {tmp_path / 'data'}",
                    "deleted kittiwake/_sink/broken, with 4 notifications",
                ]
                assert "no removed sink" in await kittiwake("sink", "prune")

    asyncio.run(scenario())
    assert log[0] == "the sink process has ended (signal 9) and is started again"
    assert log[1].startswith("kittiwake/_sink/broken, a removed sink, has ")


def test_a_start_without_a_sink_keeps_its_queue(tmp_path):
    async def scenario():
        async with Receiver(lambda _: 503) as receiver:
            sinks, log = {"a": {"filter": "exists n", "webhook": {"url": receiver.url}}}, []
            async with edge_broker(tmp_path, sinks=sinks) as broker, running(broker, "a"):
                await publish(broker, numbered(3))
            async with edge_broker(tmp_path) as broker, running_sinks(broker.config, log.append):
                await until(lambda: log)
                assert "has 3 queued" in log[0]
            receiver.respond = lambda _: 200
            async with edge_broker(tmp_path, sinks=sinks) as broker, running(broker, "a"):
                await until(lambda: receiver.numbers == [0, 1, 2])

    asyncio.run(scenario())
