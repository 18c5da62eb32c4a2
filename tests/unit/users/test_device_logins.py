"""Logins that firmware dictates: odd names, short passwords, shared logins, no login, and Mosquitto's hashes."""

import asyncio
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
from msgspec.msgpack import encode as packed

from cluster.connection_point.login.authentication import REFUSED_MS
from cluster.errors import ConfigError
from cluster.messages import Authenticated, Users
from cluster.mqtt.packets import DisconnectPacket, PublishPacket
from cluster.mqtt.reasons import Reason
from cluster.testing import LocalCluster
from cluster.users.document import Certificates, Role, User, UsersDocument, encode, read_users, users_from
from cluster.users.gate import Gate, LoggedIn, LoginRequest, PasswordCheck
from cluster.users.names import owner_of
from cluster.users.permission import Permission
from cluster.users.secrets import parse_secret, stored_secret
from cluster.users.weak_logins import login_warnings
from cluster.wire import frames
from tests.support.cluster.connection_point import Edge
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.unit.commands.user_support import path, user  # noqa: F401
from tests.unit.connection_point.users_support import checks, edge, greeting  # noqa: F401
from tests.unit.users.support import NOW

ROLES = {"all": Role(publish="all", receive="all"), "reader": Role(receive="all")}
SECRETS = (str(stored_secret("secret")),)
ODD_NAMES = [
    "02:00:00:00:00:01",
    "12345",
    "no",
    "Küche 2",
    "lamp&a1X#+",
    "hub.example/d1/?api-version=1",
    "50%2F",
    "{a}: '\"",
]


def gate_of(users: dict[str, User], **sections: Any) -> Gate:
    gate = Gate(b"key")
    gate.identity_listeners = ["identity"]
    gate.install(Users(1, encode(UsersDocument(ROLES, users, **sections))))
    return gate


def who(gate: Gate, name: str = "", password: str = "", listener: str = "mqtt", certificate: str = "") -> str | None:
    """Return the user that a client is logged in as, or None if the client is refused."""
    found = gate.login(LoginRequest(name, password, "/1", "192.0.2.1", certificate, listener), NOW)
    if isinstance(found, PasswordCheck):
        found = gate.checked(found, found.run(), NOW)
    return found.permission.user if isinstance(found, LoggedIn) else None


@pytest.mark.skipif(shutil.which("mosquitto_passwd") is None, reason="mosquitto (Debian) is not installed")
@pytest.mark.parametrize("kind", ["sha512", "sha512-pbkdf2"])
@pytest.mark.parametrize("password", ["mqtt", "pässe\u0301 word:$"])
def test_hashes_of_mosquitto_passwd_work(kind: str, password: str, tmp_path: Path) -> None:
    subprocess.run(["mosquitto_passwd", "-H", kind, "-b", "-c", tmp_path / "passwd", "lamp", password], check=True)
    hashed = (tmp_path / "passwd").read_text().strip().partition(":")[2]
    assert str(parse_secret(hashed)) == hashed
    gate = gate_of({"lamp": User(role="all", secrets=(hashed,))})
    assert [who(gate, "lamp", one) for one in (password, password + "x", "")] == ["lamp", None, None]


def test_mosquitto_hashes_with_many_iterations_leave_the_event_loop_or_are_refused() -> None:
    rest = f"$AAAAAAAAAAAAAAAA${'A' * 86}=="
    assert [parse_secret(f"$7${count}{rest}").is_slow for count in (101, 210_000)] == [False, True]
    for text in (f"$7$2000000{rest}", f"$7$0{rest}", f"$7{rest}", f"$6{rest}"[:-3], f"$6$A${'A' * 86}=="):
        with pytest.raises(ValueError, match=r"the limit is|a hash from mosquitto_passwd"):
            parse_secret(text)


@pytest.mark.full
def test_user_add_takes_odd_names_and_each_owns_its_client_ids(path: Path) -> None:  # noqa: F811
    secrets = {name: user("add", name, "--role", "operator").stdout.strip() for name in [*ODD_NAMES, "hub.example"]}
    gate = Gate(b"key")
    gate.install(Users(1, encode(read_users(path))))
    for name, secret in secrets.items():
        found = gate.login(LoginRequest(name, secret, "/d1/x"), NOW)
        assert isinstance(found, LoggedIn)
        assert owner_of(found.client_id) == found.permission.user == name


@pytest.mark.parametrize("size", [64, 71, 127, 256])
def test_every_valid_user_name_can_log_in_over_mqtt_with_any_client_id(size: int) -> None:
    name = "n" * size
    gate = gate_of({name: User(role="all", secrets=SECRETS)})
    for client in ("lamp", "c" * 127):
        found = gate.login(LoginRequest(name, "secret", f"/{client}", listener="mqtt"), NOW)
        assert isinstance(found, LoggedIn)
        assert found.client_id.startswith(f"{name}/{client[:24]}")


@pytest.mark.full
def test_a_short_password_needs_a_flag_and_is_named(path: Path) -> None:  # noqa: F811
    words = ("add", "02:00:00:00:00:01", "--role", "publisher", "--password")
    assert "--weak accepts a shorter one" in user(*words, stdin="mqtt\n").stderr
    assert user(*words, "--weak", stdin="mqtt\n").exit_code == 0
    assert user("add", "guest", "--role", "subscriber", "--anonymous", "--listener", "mqtt").exit_code == 0
    document = read_users(path)
    assert parse_secret(document.users["02:00:00:00:00:01"].secrets[0]).matches("mqtt")
    assert login_warnings(document, ["sdk"]) == [
        "anonymous access: clients without a login are the user guest (role subscriber) on the listeners mqtt",
        "weak passwords: 02:00:00:00:00:01",
        "`listeners` has names that the configuration does not define: mqtt",
    ]
    assert user("rotate", "02:00:00:00:00:01").exit_code == user("disable", "guest").exit_code == 0
    assert login_warnings(read_users(path), ["mqtt"]) == []


def test_user_check_takes_a_client_id(path: Path) -> None:  # noqa: F811
    assert user("add", "a", "--role", "publisher").exit_code == 0
    path.write_text(path.read_text().replace("{publish: all, receive: none}", """{publish: 'topic == "d/{client}"'}"""))
    assert 'publish: topic == "d/{client}"' in user("check", "a").stdout
    assert [user("check", "a", "--publish", '{"topic": "d/1"}', "--client-id", one).exit_code for one in "12"] == [0, 1]


def test_an_empty_password_works_only_if_it_was_accepted_as_weak() -> None:
    empty = stored_secret("")
    gate = gate_of(
        {
            "a": User(role="all", secrets=(str(empty._replace(is_weak=True)),)),
            "b": User(role="all", secrets=(str(empty),)),
        }
    )
    assert (who(gate, "a"), who(gate, "b")) == ("a", None)


def test_anonymous_users_and_listeners() -> None:
    gate = gate_of(
        {
            "guest": User(role="reader", anonymous=True, listeners=("mqtt",)),
            "local": User(role="all", anonymous="any-name", listeners=("local",)),
            "ana": User(role="all", secrets=SECRETS, listeners=("mqtt", "tls")),
            "bob": User(role="all", secrets=SECRETS),
        }
    )
    listeners = ("mqtt", "local", "tls", "sdk", "")
    assert [who(gate, listener=one) for one in listeners] == ["guest", "local", None, None, None]
    assert [who(gate, "local", listener=one) for one in listeners] == [None, "local", None, None, None]
    assert [who(gate, "stranger", "x", one) for one in listeners] == [None, "local", None, None, None]
    assert [who(gate, "ana", "secret", one) for one in listeners] == ["ana", "local", "ana", None, None]
    assert [who(gate, "bob", "wrong", one) for one in listeners] == [None] * 5
    assert who(gate_of({"guest": User(role="all", anonymous=True)}), "guest", listener="") is None, "the web console"


def test_two_anonymous_users_cannot_share_a_listener() -> None:
    text = b"roles: {r: {}}\nusers:\n  a: {role: r, anonymous: true}\n  b: {role: r, anonymous: true, listeners: [x]}"
    with pytest.raises(ConfigError, match=r"users:4: users\.b\.anonymous: a is the anonymous user already"):
        users_from(text, "users", Path())


def test_certificates_that_are_not_listed() -> None:
    users = {"ana": User(role="all", secrets=SECRETS), "off": User(role="all", certificate="off", disabled=True)}
    gate = gate_of(users, certificates=Certificates(role="reader", listeners=("identity",)))
    assert who(gate, "ana", "secret", "identity", "pump-7") == "pump-7"
    assert who(gate, listener="mqtt", certificate="pump-7") is None
    assert [who(gate, listener="identity", certificate=name) for name in ("ana", "off", "a/b", "link", "")] == [
        None
    ] * 5
    found = gate.login(LoginRequest("", "", "/1", "", "pump-7", "identity"), NOW)
    assert isinstance(found, LoggedIn)
    gate.install(Users(2, encode(UsersDocument(ROLES, users))))
    assert gate.permission("pump-7", found.guest) is None


@pytest.mark.parametrize(
    ("client", "topic", "allowed"),
    [
        ("a_", "dev/a_/x", True),
        ("a_", "dev/ab/x", False),
        ("%", "dev/a/x", False),
        ("{user}", "dev/u/x", False),
        ("a/b", "dev/a/b/x", False),
        ("a", "all/b", True),
        ("a", "all/a", False),
        ("a/b", "all/a", False),
        ("a/b", "{user}", True),
    ],
)
def test_a_client_id_stays_text_in_a_permission(client: str, topic: str, allowed: bool) -> None:
    text = (
        'topic like "dev/{client}/_" or (topic starts_with "all/" and topic != "all/{client}") or topic == "{{}user}"'
    )
    assert Permission("u", "r", Role(receive=text), client).admits(packed({"topic": topic})) is allowed


@pytest.mark.parametrize("password", ["chosen", "outdated"])
def test_devices_that_connect_together_share_one_password_check(edge: Edge, password: str) -> None:  # noqa: F811
    connections = [edge.connect("192.0.2.1") for _ in range(150)]
    pending = [
        check
        for one in connections
        for check in checks(edge.feed(edge.bytes_of(one, greeting("maria", password, f"/{one}"))))
    ]
    assert len(pending) == 1
    while pending:
        check = pending.pop()
        pending += checks(edge.feed(Authenticated(check.connection, check.check.run())))
    edge.pass_ms(REFUSED_MS)
    assert {type(edge.heard(one)[0]) for one in connections} == {frames.Welcome if password == "chosen" else frames.Bye}
    late = edge.connect("192.0.2.1")
    for check in checks(edge.feed(edge.bytes_of(late, greeting("maria", "chosen", "/late")))):
        edge.feed(Authenticated(late, check.check.run()))
    assert isinstance(edge.heard(late)[0], frames.Welcome), "one wrong password is one failed guess"


@pytest.mark.full
@conversation
async def test_150_devices_with_persistent_sessions_share_a_login_of_a_default_role() -> None:
    async with LocalCluster(
        users={"roles": {"r": {"publish": "all"}}, "users": {"fleet": {"role": "r", "secrets": list(SECRETS)}}}
    ) as cluster:
        port = await cluster.listen_mqtt()
        login: dict[str, Any] = {"username": "fleet", "password": b"secret", "clean_start": False}
        devices = await asyncio.gather(*(Device(4).connect(port, f"d{number}", **login) for number in range(150)))
        assert {device.answer.reason for device in devices} == {Reason.SUCCESS}
        await Device.close_all()


@pytest.mark.full
@conversation
async def test_anonymous_clients_have_their_role_until_anonymous_access_ends() -> None:
    def users(anonymous: bool) -> dict[str, Any]:
        own = 'topic starts_with "dev/{client}/"'
        entry = {"role": "r", "anonymous": anonymous, "secrets": list(SECRETS)}
        return {"roles": {"r": {"publish": own, "receive": own}}, "users": {"guest": entry}}

    async with LocalCluster(users=users(True)) as cluster:
        port = await cluster.listen_mqtt()
        device = await Device().connect(port, "lamp")
        await device.subscribe("#")
        device.send(PublishPacket("dev/other/x", b"1"), PublishPacket("dev/lamp/x", b"2"))
        assert await device.message() == ("dev/lamp/x", b"2")
        async with cluster.connect("lamp-2") as program:
            await program.publish({"topic": "dev/lamp-2/x"})
            assert program.client_id == "guest/lamp-2"
        await cluster.change_users(users(False))
        assert (await device.get(DisconnectPacket)).reason != Reason.SUCCESS
        assert (await Device().connect(port, "lamp")).answer.reason != Reason.SUCCESS
        await Device.close_all()
