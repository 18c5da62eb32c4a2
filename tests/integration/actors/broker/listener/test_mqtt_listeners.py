"""Several MQTT listeners in one cluster, each with its own address, certificate and logins."""

import asyncio
import socket
import ssl
from pathlib import Path
from typing import Any

import aiomqtt
import pytest

from actors.broker.runtime.start import _mqtt_port
from actors.broker.startup.obstacles import check_start
from actors.broker.storage.users_file import UsersFile
from actors.tools.commands.broker import access_warnings
from actors.tools.commands.certificates import new_certificates
from actors.tools.commands.status import mqtt_line
from cluster.config import ClientPort, Config, Layers, MqttListener, MqttSettings, TlsFiles, config_from, load_config
from cluster.errors import ConfigError, KittiwakeError
from cluster.mqtt.packets import PublishPacket
from cluster.mqtt.reasons import Reason
from cluster.users.document import Certificates, Role, User, UsersDocument
from cluster.users.secrets import stored_secret
from tests.support.brokers.listeners import files_of, free_ports, serving, trusting
from tests.support.brokers.shells import LOOPBACK
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.support.users.certificates import Authority


async def is_admitted(port: int, **login: Any) -> bool:
    try:
        return (await Device().connect(port, **login)).answer.reason == Reason.SUCCESS
    except OSError, AssertionError:  # the TLS handshake has failed
        return False


@conversation
async def test_plain_tls_and_web_socket_clients_hear_each_other(tmp_path: Path) -> None:
    one, other = Authority(tmp_path, "one"), Authority(tmp_path, "other")
    plain, tls, web = free_ports(3)
    listeners = [
        MqttListener(port=plain),
        MqttListener(port=tls, tls=files_of(one, "tls")),
        MqttListener(port=web, tls=files_of(other, "web")),
    ]
    firefox = trusting(other)
    firefox.set_alpn_protocols(["h2", "http/1.1"])
    async with (
        serving(MqttSettings(listeners=listeners)),
        aiomqtt.Client(LOOPBACK, web, transport="websockets", websocket_path="/mqtt", tls_context=firefox) as page,
    ):
        await page.subscribe("a/+")
        (await Device(4).connect(plain, "meross")).send(PublishPacket("a/plain", b"1"))
        (await Device(4).connect(tls, "tasmota", trusting(one))).send(PublishPacket("a/tls", b"2"))
        assert {(await anext(page.messages)).topic.value for _ in range(2)} == {"a/plain", "a/tls"}
        assert not await is_admitted(web, tls=trusting(one))


@pytest.mark.parametrize("cipher", ["AES128-SHA256", "AES128-SHA", "AES256-GCM-SHA384", "ECDHE-RSA-AES128-SHA"])
@conversation
async def test_an_old_device_connects_unless_the_setting_ciphers_excludes_it(tmp_path: Path, cipher: str) -> None:
    made = new_certificates([LOOPBACK], use_rsa=True)
    (tmp_path / "both.pem").write_bytes(made.server + made.key)
    files = TlsFiles(certificate=str(tmp_path / "both.pem"), key=str(tmp_path / "both.pem"))
    device = ssl.create_default_context(cadata=made.authority.decode())
    device.maximum_version = ssl.TLSVersion.TLSv1_2
    device.set_ciphers(cipher)
    strict, lenient = free_ports(2)
    listeners = [
        MqttListener(port=strict, tls=files, ciphers="ECDHE+AESGCM:ECDHE+CHACHA20"),
        MqttListener(port=lenient, tls=files),
    ]
    async with serving(MqttSettings(listeners=listeners)):
        assert [await is_admitted(port, tls=device) for port in (strict, lenient)] == [False, True]


@pytest.mark.full
@conversation
async def test_client_certificates_per_listener(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    ana, pump, stolen = (authority.certificate(name, name=name) for name in ("ana", "pump", "stolen"))
    files = files_of(authority, "server", client_ca=str(authority.file), client_crl=str(authority.revoke(stolen[0])))
    optional, required, identity = free_ports(3)
    listeners = [
        MqttListener(port=optional, tls=files),
        MqttListener(port=required, tls=files, client_certificates="required"),
        MqttListener(port=identity, tls=files, client_certificates="identity", name="devices"),
    ]
    users = UsersDocument(
        {"r": Role(publish="all")},
        {"ana": User(role="r", secrets=(str(stored_secret("secret")),), certificate="ana")},
        certificates=Certificates(role="r", listeners=("devices",)),
    )
    password: dict[str, Any] = {"username": "ana", "password": b"secret"}
    table = [
        (None, password, [True, False, False]),
        (ana, {}, [True, False, True]),
        (pump, password, [True, True, True]),
        (pump, {"username": "ignored", "password": b"ignored"}, [False, False, True]),
        (stolen, password, [False, False, False]),
    ]
    async with serving(MqttSettings(listeners=listeners), users):
        attempts = [
            asyncio.gather(
                *(is_admitted(one.port, client_id="", tls=trusting(authority, own), **login) for one in listeners)
            )
            for own, login, _ in table
        ]
        assert await asyncio.gather(*attempts) == [expected for _, _, expected in table]


@pytest.mark.parametrize("name", ["guest", "hub/" * 64], ids=["short name", "longest name"])
@conversation
async def test_a_forwarded_client_keeps_its_listener_and_its_client_id_permission(name: str) -> None:
    (port,) = free_ports(1)
    own = 'topic starts_with "dev/{client}/"'
    guest = User(role="r", anonymous=True, listeners=("lan",))
    users = UsersDocument({"r": Role(publish="all", receive=own)}, {name: guest})
    mqtt = MqttSettings(listeners=[MqttListener(port=port, name="lan")])
    async with serving(mqtt, users, layers=Layers(connection_points=2)):
        await (await Device(4).connect(port, "lamp", clean_start=False)).subscribe("#")
        lamp = await Device(4).connect(port + 1, "lamp", clean_start=False)
        assert lamp.answer.session_present
        lamp.send(PublishPacket("dev/other/x", b"1"), PublishPacket("dev/lamp/x", b"2"))
        assert await lamp.message() == ("dev/lamp/x", b"2")


@pytest.mark.parametrize(
    ("listeners", "message"),
    [
        ([{"host": "*"}], r"listeners\[0\].host: \* is open to others and there is no TLS"),
        ([{"port": 1883}, {"port": 1884}], r"listeners\[1\].port: mqtt.listeners\[0\] uses the same port"),
        ([{"port": 7399, "host": "0.0.0.0", "insecure": True}], "client_port uses the same port"),
        ([{"port": 7390}], "metrics.port uses the same port"),
        ([{"port": 65535}], "ports end at 65536"),
        ([{"name": "sdk"}], "'sdk' is the name of client_port"),
        ([{"client_certificates": "identity"}], "identity needs tls.client_ca"),
        ([{"ciphers": "DEFAULT"}], "ciphers: needs tls"),
    ],
)
def test_contradictory_listeners_are_refused(listeners: list[dict[str, Any]], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        config_from({"layers": {"connection_points": 2}, "mqtt": {"listeners": listeners}})


def test_unsafe_listeners_need_a_setting_and_are_named_at_startup(tmp_path: Path) -> None:
    (tmp_path / "broker.yaml").write_text(
        "data_directory: .\nmqtt:\n  listeners:\n  - {host: '*', insecure: no-tls}\n"
        "  - {name: old, port: 8883, tls: {certificate: a.pem, key: a.key}, ciphers: DEFAULT}\n"
    )
    config = load_config(tmp_path / "broker.yaml")
    assert config.mqtt.listeners[1].tls == TlsFiles(certificate=str(tmp_path / "a.pem"), key=str(tmp_path / "a.key"))
    assert _mqtt_port(0, config, "") is None
    with pytest.raises(ConfigError, match=r"listeners\[0\].host: \* is open to others and there are no users"):
        UsersFile(config, print).check()
    (tmp_path / "users.yaml").touch()
    assert access_warnings(config) == [
        "passwords and messages cross the network without TLS at *:1883 (mqtt.listeners[0])",
    ]
    assert mqtt_line([], config)[1] == "MQTT clients connect to mqtts://127.0.0.1:8883 (listener old)"


@conversation
async def test_a_listeners_port_and_certificate_are_checked_before_the_start(tmp_path: Path) -> None:
    def config(**listener: Any) -> Config:
        sections = {"client_port": {"port": 0}, "mqtt": {"listeners": [listener]}}
        return config_from({"data_directory": str(tmp_path), **sections})

    with pytest.raises(ConfigError, match=r"listeners\[0\].tls: certificate none.pem"):
        await check_start(config(tls={"certificate": "none.pem", "key": "none.key"}))
    with socket.create_server((LOOPBACK, 0)) as other, pytest.raises(KittiwakeError, match=r"\[0\].port chooses"):
        await check_start(config(port=other.getsockname()[1]))


def test_status_gives_mqtt_clients_the_advertised_host():
    config = Config(client_port=ClientPort(advertise="broker.example:7400"))
    assert mqtt_line(["10.0.0.11:1883", "10.0.0.12:1883"], config) == [
        "MQTT clients connect to mqtt://broker.example:1883"
    ]
    assert mqtt_line([], config) == []
