"""The options of `kittiwake link`, and the verdict of `kittiwake link status`."""

import asyncio
import json

import pytest
from click.testing import CliRunner

from actors.cli import main
from actors.services.links.running import running_link
from actors.tools.commands import link as command
from cluster import connect
from cluster.health import verdict as health
from tests.support.brokers.edge import edge_broker
from tests.support.brokers.links import linked, publish, subscribed
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.support.waiting import until


async def invoke(*words):
    return await asyncio.to_thread(CliRunner().invoke, main, ["link", *map(str, words)])


@pytest.mark.full
@conversation
async def test_the_client_id_and_the_prefixes_apply_in_both_directions(tmp_path, monkeypatch):
    given = []
    monkeypatch.setattr(command, "_serve", lambda settings, _: given.append(settings))
    monkeypatch.setattr(command, "run", lambda start, **_: start(None))
    async with edge_broker(tmp_path / "home") as home, edge_broker(tmp_path / "cloud") as cloud:
        ends = "--from", home.url, "--to", f"mqtt://127.0.0.1:{cloud.mqtt_port}", "--directory", tmp_path / "link"
        topics = "--topic", "home/state", "--back-topic", "devices/7/set"
        result = await invoke(
            *ends, *topics, "--remove-prefix", "home", "--prefix", "devices/7", "--client-id", "seven"
        )
        assert result.exit_code == 0, result.output
        async with running_link(given[0], print) as link:
            await link.subscribed()
            for source, topic, destination, renamed in (
                (home, "home/state", cloud, "devices/7/state"),
                (cloud, "devices/7/set", home, "home/set"),
            ):
                watcher = await subscribed(destination.mqtt_port, "watcher", renamed)
                await publish(await Device().connect(source.mqtt_port, "sender"), topic, b"1")
                assert (await watcher.message())[:2] == (renamed, b"1")
            clients = cloud.supervisor.connection_points[0].handler.machine.parts.table.by_client_id
            assert {"seven", "seven-back"} <= clients.keys()
        await Device.close_all()


@pytest.mark.parametrize(
    ("option", "message"),
    [("--client-id=seven", "is for an MQTT broker"), ("--remove-prefix=a/+", "must have no wildcard")],
)
def test_an_option_that_cannot_apply_is_refused(option, message):
    result = CliRunner().invoke(
        main, ["link", "--from=kittiwake://127.0.0.1:1", "--to=kittiwake://127.0.0.1:1", option]
    )
    assert message in result.output


@pytest.mark.full
@conversation
async def test_the_status_is_unhealthy_only_while_waiting_readings_make_no_progress(tmp_path, monkeypatch):
    monkeypatch.setattr(health, "STALL_S", 0.1)
    folder, options = tmp_path / "link", {"name": "city", "sends_all": True}
    async with edge_broker(tmp_path / "home") as home, connect(home.url) as station:
        async with edge_broker(tmp_path / "city") as city:
            url = city.url
        async with linked(folder, home.url, url, **options) as link:
            assert (await invoke("status", folder)).exit_code == 0, "a short cut in which nothing waits"
            await station.publish({"n": 1})
            await until(lambda: link.forward.status().stalled_s > 0.1)
            shown, document = await invoke("status", folder), await invoke("status", folder, "--json")
            assert (shown.exit_code, document.exit_code) == (1, 1)
            assert "has made no progress" in shown.output
            assert "next: check the network" in shown.output
            assert [one["cause"] for one in json.loads(document.output)[str(folder)]["health"]] == ["stalled"]
            assert (await invoke("status", folder, "--max-cut", "1h")).exit_code == 0
        async with edge_broker(tmp_path / "city") as city, linked(folder, home.url, city.url, **options) as link:
            await until(lambda: link.forward.status().sent == 1)
            shown = await invoke("status", folder)
            assert (shown.exit_code, shown.output.splitlines()[-1]) == (0, "healthy")
    assert (await invoke("status", folder)).exit_code == 1
