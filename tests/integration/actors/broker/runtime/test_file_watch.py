"""The status names the files that a replacement could not use, and a replacement serves what it can."""

import asyncio
import ssl
import threading
from pathlib import Path

import msgspec
import pytest

from actors.broker.edge.broker import single_process_broker
from actors.broker.runtime import file_watch
from actors.tools.lifecycle.service_files import ServiceFiles
from bench.common.certificates import certificates
from bench.common.servers import unused_port
from cluster.client import connect
from cluster.config import Config, config_from
from cluster.config.paths import file_keys
from tests.support.conversation import conversation
from tests.support.waiting import until


async def scrape(address, token):
    reader, writer = await asyncio.open_connection(*address.split(":"))
    writer.write(f"GET /metrics HTTP/1.0\r\nAuthorization: Bearer {token}\r\n\r\n".encode())
    reply = await reader.read()
    writer.close()
    return int(reply.split()[1])


@conversation
async def test_a_half_renewed_certificate_and_a_lost_token(tmp_path, monkeypatch):
    monkeypatch.setattr(file_watch, "POLL_S", 0.02)
    (tmp_path / "new").mkdir()
    (old, _), (new, authority) = certificates(str(tmp_path)), certificates(str(tmp_path / "new"))
    (token := tmp_path / "token").touch(0o600)
    token.write_text("t" * 16)
    port = unused_port()
    settings = {
        "data_directory": str(tmp_path / "data"),
        "client_port": {"port": 0},
        "metrics": {"enabled": True, "port": 0, "token_file": str(token)},
        "mqtt": {"listeners": [{"port": port, "tls": msgspec.to_builtins(old)}]},
    }
    async with single_process_broker(config_from(settings)) as broker:
        coordinator = broker.coordinator

        def warnings():
            return [one["text"] for one in coordinator.status()["warnings"] if one["name"] == "files"]

        async with connect(broker.url, client_id="lab", durable=True) as client:
            await client.subscribe("n > 0")
        Path(new.certificate).replace(old.certificate)
        token.write_text("")
        await until(lambda: len(warnings()) == 2 and coordinator.has_served)
        assert "key values mismatch" in warnings()[0]
        assert "metrics.token_file" in warnings()[1]

        broker.supervisor.connection_points[0].store_failed(OSError("crashed by the test"))
        await until(lambda: [one.name for one in coordinator.faults()] == ["mqtt.listeners[0].tls"])
        async with connect(broker.url, client_id="lab", durable=True) as client:
            assert client.resumed
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection("127.0.0.1", port)
        metrics = coordinator.status()["members"][0]["metrics_address"]
        assert await scrape(metrics, "") == 401

        Path(new.key).replace(old.key)
        token.write_text("u" * 16)
        await until(lambda: not warnings() and not coordinator.faults())
        context = ssl.create_default_context(cafile=authority)
        _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context, server_hostname="localhost")
        writer.transport.abort()
        assert await scrape(metrics, "u" * 16) == 200


@conversation
async def test_a_file_on_a_mount_that_hangs(monkeypatch):
    monkeypatch.setattr(file_watch, "POLL_S", 0.01)
    monkeypatch.setattr(file_watch, "HUNG_S", 0.01)
    mounted = threading.Event()
    watch = file_watch.FileWatch(lambda: [file_watch.NeededFiles("lanes.tls", [], mounted.wait)])
    await until(lambda: any(one.startswith("lanes.tls: reading hangs") for one in watch.errors))
    mounted.set()
    await until(lambda: not watch.errors)
    watch.close()


def test_every_setting_that_names_a_file_is_checked(tmp_path):
    def missing(section, *names):
        return {name: f"{tmp_path}/{section}/{name}" for name in names}

    pair = "certificate", "key"
    settings = {
        "data_directory": str(tmp_path),
        "client_port": {"tls": missing("client_port/tls", *pair, "client_ca", "client_crl")},
        "mqtt": {"listeners": [{"port": 1, "tls": missing("mqtt/listeners/tls", *pair, "client_ca", "client_crl")}]},
        "lanes": {"tls": missing("lanes/tls", *pair, "ca")},
        "metrics": {"enabled": True, **missing("metrics", "token_file")},
        "store": {"url": "postgresql://127.0.0.1/unused", **missing("store", "password_file")},
        "output": missing("output", "credentials_file"),
        "pipeline": {
            "to": "lake",
            "postgres": missing("pipeline/postgres", "url_file"),
            **missing("pipeline", "credentials_file"),
        },
        "web": {
            "enabled": True,
            "tls": missing("web/tls", *pair),
            **missing("web", "password_file", "ca", "limits", "outline"),
        },
        "sinks": {"hook": {"filter": "true", "webhook": missing("sinks", "url_file", "ca_file")}},
    }
    config = msgspec.convert(settings, Config)
    *configured, installation = file_watch.slice_files(config)
    assert installation == file_watch.installation()
    needed = [*configured, *ServiceFiles().needed(config)]
    assert all(str(tmp_path) in one.error() for one in needed)
    checked = {path.removeprefix(f"{tmp_path}/") for one in needed for path in one.paths if path}
    assert {"sinks/url_file", "sinks/ca_file"} <= checked  # a sink's files are found by their type
    # A replacement gets the content of these from the coordinator, or never uses them.
    exempt = ("sinks", "users", "autoscaler", "conditions", "mqtt/devices", "ngsi", "web/tls/client_")
    assert not {key for key in map("/".join, file_keys(Config)) if not key.startswith(exempt)} - checked
