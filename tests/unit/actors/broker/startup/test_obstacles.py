"""Pre-start checks report each conflict, the process that holds the resource, and the setting to change."""

import asyncio
import fcntl
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from actors.broker.startup import obstacles as module
from actors.broker.startup.obstacles import check_start, metrics_port_taken
from actors.broker.startup.run_files import RunFile, write_run_file
from cluster.config import (
    ClientPort,
    Config,
    Layers,
    Metrics,
    MqttPayload,
    MqttSettings,
    OutputSettings,
    RaySettings,
    TlsFiles,
)
from cluster.errors import ConfigError, KittiwakeError
from tests.support.users.certificates import Authority
from tests.support.waiting import deadline


def config(directory: Path, **settings: Any) -> Config:
    """Return a configuration that uses this data directory and any free ports."""
    free = {"client_port": ClientPort(port=0), "metrics": Metrics(port=0)}
    return Config(data_directory=str(directory), **(free | settings))


@pytest.fixture
def taken() -> Iterator[int]:
    """Yield a port on which this process is already listening."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield int(server.getsockname()[1])


@pytest.fixture(autouse=True)
def _links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def test_nothing_is_in_the_way(tmp_path: Path) -> None:
    asyncio.run(check_start(config(tmp_path / "new" / "data", output=OutputSettings(path="output"))))
    assert (tmp_path / "new" / "data").stat().st_mode & 0o777 == 0o700


def test_a_port_in_use_is_reported_with_its_owner(tmp_path: Path, taken: int) -> None:
    with pytest.raises(KittiwakeError, match=rf"port {taken}: address already in use by process {os.getpid()} \("):
        asyncio.run(check_start(config(tmp_path, client_port=ClientPort(port=taken))))
    second = config(tmp_path, client_port=ClientPort(port=taken - 1), layers=Layers(connection_points=2))
    with pytest.raises(KittiwakeError, match="address already in use"):
        asyncio.run(check_start(second))


def test_a_port_for_mqtt_that_the_configuration_names_must_be_free(tmp_path: Path, taken: int) -> None:
    named = MqttSettings(port=taken)
    with pytest.raises(KittiwakeError, match=rf"port {taken}: address already in use .*; mqtt.port chooses another"):
        asyncio.run(check_start(config(tmp_path, mqtt=named)))
    asyncio.run(check_start(config(tmp_path, mqtt=MqttSettings(port=taken, enabled=False))))
    two = Layers(connection_points=2)
    with pytest.raises(ConfigError, match=r"mqtt.port: 7401 is where other clients connect"):
        asyncio.run(check_start(config(tmp_path, client_port=ClientPort(), mqtt=MqttSettings(port=7401), layers=two)))
    with pytest.raises(ConfigError, match=r"mqtt.port: 7390 is where metrics are served"):
        asyncio.run(check_start(config(tmp_path, mqtt=MqttSettings(port=7389), metrics=Metrics(), layers=two)))


def test_an_invalid_payload_rule_is_reported(tmp_path: Path) -> None:
    rule = MqttPayload(topic="a/{rest...}/b")
    with pytest.raises(ConfigError, match=r"mqtt.payloads: payload rule 1 \(.*\): .* must be the last level"):
        asyncio.run(check_start(config(tmp_path, mqtt=MqttSettings(payloads=[rule]))))


def test_a_certificate_that_no_client_would_accept_is_reported(tmp_path: Path) -> None:
    authority = Authority(tmp_path)

    def port(**options: Any) -> ClientPort:
        certificate, key = authority.certificate("localhost", **options)
        return ClientPort(port=0, tls=TlsFiles(certificate=str(certificate), key=str(key)))

    good, expired = port(name="good"), port(name="old", expired=True)
    asyncio.run(check_start(config(tmp_path / "data", client_port=good)))
    with pytest.raises(ConfigError, match=r"client_port.tls: certificate .*old.pem has expired on \d{4}-\d\d-\d\d"):
        asyncio.run(check_start(config(tmp_path / "data", client_port=expired)))
    (tmp_path / "good.key").unlink()
    with pytest.raises(ConfigError, match=r"client_port.tls: .*good.key: No such file"):
        asyncio.run(check_start(config(tmp_path / "data", client_port=good)))
    elsewhere = config(tmp_path / "data", client_port=good, ray=RaySettings(address="auto"))
    asyncio.run(check_start(elsewhere))  # this machine need not have it


LISTENING = """
import socket
with socket.create_server(("127.0.0.1", 0)) as server:
    print(server.getsockname()[1], flush=True)
    input()
"""


def test_a_port_of_another_cluster_is_reported_with_its_name(tmp_path: Path) -> None:
    """The listener is a child of the cluster's main process."""
    first = config(tmp_path / "first")
    write_run_file(first, RunFile("first", os.getpid(), "127.0.0.1", 1, "", []))
    command = [sys.executable, "-c", LISTENING]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        port = int(child.stdout.readline())
        with pytest.raises(KittiwakeError, match=f"port {port}: address already in use by cluster 'first'; `--port`"):
            asyncio.run(check_start(config(tmp_path / "second", client_port=ClientPort(port=port))))
        child.communicate("\n")


def test_a_port_whose_process_is_just_ending_is_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:

        def gone(port: int) -> None:
            server.close()

        monkeypatch.setattr(module, "_holder_of", gone)
        asyncio.run(check_start(config(tmp_path, client_port=ClientPort(port=server.getsockname()[1]))))


def test_a_port_used_by_another_program_is_reported(
    tmp_path: Path, taken: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_holder_of", lambda port: None)
    with pytest.raises(KittiwakeError, match="already in use by a process of another user"):
        asyncio.run(check_start(config(tmp_path, client_port=ClientPort(port=taken))))


def test_an_address_of_another_machine_is_reported(tmp_path: Path) -> None:
    port = ClientPort(host="192.0.2.200", port=7400, insecure=True)
    with pytest.raises(KittiwakeError, match=r"192\.0\.2\.200:7400.*client_port"):
        asyncio.run(check_start(config(tmp_path, client_port=port)))


@pytest.mark.parametrize(("slot", "host", "refused"), [(0, "127.0.0.1", True), (2, "0.0.0.0", True), (3, "::", False)])
def test_one_port_for_clients_and_metrics_is_refused(tmp_path: Path, slot: int, host: str, refused: bool) -> None:
    made = config(
        tmp_path,
        client_port=ClientPort(port=1),  # nobody listens there, and it is refused before that is tried
        layers=Layers(connection_points=3),
        metrics=Metrics(host=host, port=1 + slot, insecure=True),
    )
    said = rf"metrics\.port: {1 + slot} is where clients connect to connection point {slot}; "
    if refused:
        with pytest.raises(ConfigError, match=said):
            module._check_ports(made)
    else:
        module._check_ports(made)


def test_a_port_of_metrics_on_another_address_is_none_of_the_clients(tmp_path: Path) -> None:
    module._check_ports(config(tmp_path, client_port=ClientPort(port=7), metrics=Metrics(host="127.0.0.2", port=7)))


def test_a_metrics_port_that_is_taken_is_reported_and_nothing_is_refused(tmp_path: Path, taken: int) -> None:
    made = config(tmp_path, metrics=Metrics(port=taken))
    assert str(metrics_port_taken(made)).startswith(f"process {os.getpid()} (")
    asyncio.run(check_start(made))
    assert metrics_port_taken(config(tmp_path, metrics=Metrics(port=taken, enabled=False))) is None
    assert metrics_port_taken(config(tmp_path)) is None


def test_an_unwritable_folder_is_reported_with_how_to_choose_another(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    folder = tmp_path / "file" / "data"  # a file as parent fails even for root, unlike permissions
    said = f"{re.escape(str(folder))}: the folder is not writable .*; `--directory` or data_directory chooses another"
    with pytest.raises(KittiwakeError, match=said):
        asyncio.run(check_start(config(folder)))
    output = OutputSettings(path=str(folder))
    with pytest.raises(KittiwakeError, match=r"file/data: the folder is not writable .*; output\.path chooses"):
        asyncio.run(check_start(config(tmp_path / "data", output=output)))


def hold(directory: Path) -> int:
    """Lock the data directory as a coordinator does; return the open file."""
    directory.mkdir(parents=True, exist_ok=True)
    file = os.open(directory / "coordinator.lock", os.O_RDWR | os.O_CREAT, 0o600)
    fcntl.flock(file, fcntl.LOCK_EX)
    return file


def test_a_data_directory_in_use_is_reported_with_the_process_and_how_to_choose_another(tmp_path: Path) -> None:
    made = config(tmp_path, name="first")
    write_run_file(made, RunFile("first", os.getpid(), "127.0.0.1", 1, "00", []))
    file = hold(tmp_path)
    try:
        with pytest.raises(KittiwakeError) as caught:
            asyncio.run(check_start(made))
    finally:
        os.close(file)
    assert str(caught.value) == (
        f"{tmp_path} is in use by cluster 'first', process {os.getpid()}; `kittiwake stop` ends it, and another one "
        "beside it is started by `kittiwake up --port PORT --directory DIRECTORY`"
    )
    asyncio.run(check_start(made))


def test_what_is_left_of_a_cluster_that_was_killed_is_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = config(tmp_path)
    ended = subprocess.Popen([sys.executable, "-c", ""])
    ended.wait()
    write_run_file(made, RunFile("local", ended.pid, "127.0.0.1", 1, "00", []))
    file = hold(tmp_path)

    async def story() -> None:
        starting = asyncio.create_task(check_start(made))
        await asyncio.sleep(0)
        assert not starting.done()
        os.close(file)
        async with deadline():
            await starting

    asyncio.run(story())
    monkeypatch.setattr(module, "DYING_S", 0.0)
    file = hold(tmp_path)
    try:
        with pytest.raises(KittiwakeError, match="is in use by"):
            asyncio.run(check_start(made))
    finally:
        os.close(file)
