"""A revoked certificate or a removed token key ends its connections, and files that lock clients out are reported."""

import asyncio
import time

import pytest

from actors.broker.listener import handshakes
from actors.broker.listener.client_trust import ClientTrust
from cluster import connect
from cluster.config import MqttListener, MqttSettings, TlsFiles
from cluster.errors import KittiwakeError
from cluster.health.verdict import certificate_faults
from cluster.messages import ClientCertificate, Users
from cluster.mqtt.packets import DisconnectPacket, PublishPacket, Will
from cluster.mqtt.reasons import Reason
from cluster.users.document import Certificates, Role, User, UsersDocument, encode
from cluster.users.gate import KEY_REMOVED, Gate, LoggedIn, LoginRequest
from cluster.users.permission import EVERYTHING_ALLOWED
from cluster.users.tokens import Tokens
from tests.support.brokers.edge import edge_broker
from tests.support.brokers.edge_commands import write
from tests.support.brokers.listeners import files_of, free_ports, serving, trusting
from tests.support.brokers.shells import LOOPBACK
from tests.support.clients.cli import kittiwake
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.support.users.certificates import Authority
from tests.support.users.tokens import ISSUER, NOW_S, keys, public, token
from tests.support.waiting import deadline, until

ALL = {"all": Role(publish="all", receive="all")}


@pytest.fixture(autouse=True)
def prompt_reloads(monkeypatch):
    monkeypatch.setattr(handshakes, "REFRESH_S", 0.01)


@pytest.mark.parametrize("users", [None, UsersDocument(ALL, certificates=Certificates("all"))], ids=["open", "users"])
@pytest.mark.parametrize("change", ["revoked", "authority removed"])
@conversation
async def test_a_withdrawn_certificate_ends_its_connection_without_a_will(tmp_path, users, change):
    good, other = Authority(tmp_path, "good"), Authority(tmp_path, "other")
    kept, stolen = good.certificate("kept", name="kept"), other.certificate("stolen", name="stolen")
    trusted, lists, spare = tmp_path / "trusted.pem", tmp_path / "lists.pem", good.certificate("x", name="x")[0]
    trusted.write_text(good.file.read_text() + other.file.read_text())
    lists.write_text(good.revoke(spare).read_text() + other.revoke(spare).read_text())
    files, (port,) = files_of(good, "server", client_ca=str(trusted), client_crl=str(lists)), free_ports(1)
    async with serving(MqttSettings(listeners=[MqttListener(port=port, tls=files)]), users):
        wall = await Device().connect(port, "wall", tls=trusting(good, kept))
        await wall.subscribe("#")
        thief = await Device().connect(port, "thief", tls=trusting(good, stolen), will=Will("t", b"will"))
        if change == "revoked":
            lists.write_text(good.revoke(spare).read_text() + other.revoke(stolen[0]).read_text())
        else:
            trusted.write_text(good.file.read_text())
        assert (await thief.get(DisconnectPacket)).reason == Reason.NOT_AUTHORIZED
        await Device().connect(port, "later", tls=trusting(good, kept))
        wall.send(PublishPacket("t", b"end"))
        assert await wall.message() == ("t", b"end")


@conversation
async def test_a_device_of_a_revoked_intermediate_authority_is_refused(tmp_path):
    root = Authority(tmp_path, "root")
    middle, (port,) = Authority(tmp_path, "middle", parent=root), free_ports(1)
    certificate, key = middle.certificate("lamp", name="lamp")
    certificate.write_text(certificate.read_text() + middle.file.read_text())
    lists = tmp_path / "lists.pem"
    lists.write_text(root.revoke(middle.file).read_text() + middle.revoke(root.file).read_text())
    files = files_of(root, "server", client_ca=str(root.file), client_crl=str(lists))
    async with serving(MqttSettings(listeners=[MqttListener(port=port, tls=files)])):
        assert (await Device().connect(port, tls=trusting(root, (certificate, key)))).answer.reason


@conversation
async def test_a_revoked_sdk_client_is_told_why(tmp_path):
    authority = Authority(tmp_path)
    (certificate, key), server = authority.certificate("ana", name="ana"), authority.certificate(LOOPBACK)
    tls = {"certificate": str(server[0]), "key": str(server[1]), "client_ca": str(authority.file)}
    async with (
        edge_broker(tmp_path, client_port={"tls": tls | {"client_crl": str(authority.revoke(server[0]))}}) as edge,
        connect(edge.url, ca=str(authority.file), certificate=(certificate, key)) as client,
    ):
        stream = await client.subscribe("exists n")
        authority.revoke(certificate)
        with pytest.raises(KittiwakeError, match="revoked"):
            await stream.take(1)


def test_a_login_ends_when_its_certificate_expires():
    gate, certificate = Gate(), ClientCertificate("client_port.tls", b"ca", (b"1",), ends_ms=1000)
    login = LoggedIn(EVERYTHING_ALLOWED, "lamp", certificate=certificate)
    assert gate.current(login, 0) == login.permission
    assert [gate.take_expired_certificates(now_ms) for now_ms in (999, 4000, 4000)] == [False, True, False]
    assert "expired" in str(gate.current(login, 4000))


def with_keys(*names):
    tokens = Tokens(issuer=ISSUER, audience="kittiwake", keys=keys(*(public(name, "ES256") for name in names)))
    return UsersDocument(ALL, {"listed": User("all")}, tokens)


@pytest.mark.parametrize("user", ["guest", "listed"])
def test_a_token_lasts_while_its_key_is_listed(user):
    gate, now_ms = Gate(), 1000 * NOW_S
    gate.install(Users(1, encode(with_keys("ES", "ES2"))))
    login = gate.login(LoginRequest("", token(sub=user, role="all"), "/1"), now_ms)
    for names, expected in ((["ES3", "ES"], login.permission), (["ES2"], KEY_REMOVED)):
        gate.install(Users(2, encode(with_keys(*names))))
        assert gate.current(login, now_ms) == expected


@conversation
async def test_removing_a_key_closes_only_the_connections_of_its_tokens(tmp_path):
    async with edge_broker(tmp_path) as edge:
        await edge.admin.users(encode(with_keys("ES", "ES2")))
        claims = {"role": "all", "iat": None, "exp": time.time() + 600}
        logins = [{"username": "x", "password": token(name, sub=name, **claims).encode()} for name in ("ES", "ES2")]
        leaked, other = [await Device().connect(edge.mqtt_port, "d", **login) for login in logins]
        await edge.admin.users(encode(with_keys("ES2")))
        await leaked.get(DisconnectPacket)
        await other.subscribe("t")
        await Device.close_all()


@conversation
async def test_an_expired_list_is_a_fault_with_its_cause_until_it_is_renewed(tmp_path, caplog):
    async def faults_become(count):
        async with deadline():
            while len(found := list(certificate_faults(await edge.admin.status()))) != count:
                await asyncio.sleep(0.02)
        return found

    authority = Authority(tmp_path)
    server = authority.certificate(LOOPBACK)
    tls = {"certificate": str(server[0]), "key": str(server[1]), "client_ca": str(authority.file)}
    tls["client_crl"] = str(authority.revoke(server[0], expired=True))
    cause = "client_port.tls.client_crl: the list of the authority 'ca' has expired"
    checked = kittiwake("config", "check", write(tmp_path, client_port={"tls": tls}))
    assert (checked.exit_code, cause in checked.stderr) == (0, True)
    async with edge_broker(tmp_path, client_port={"tls": tls}) as edge:
        assert cause in (await faults_become(1))[0].text
        await until(lambda: cause in caplog.text)
        authority.revoke(server[0])
        await faults_become(0)


def test_an_authority_that_is_commented_out_does_not_count(tmp_path):
    one, other = Authority(tmp_path, "one"), Authority(tmp_path, "other")
    comment = "".join(f"# {line}\n" for line in other.file.read_text().splitlines())
    (both := tmp_path / "both.pem").write_text(one.file.read_text() + comment, encoding="utf-8-sig", newline="\r\n")
    changes = [ClientTrust(TlsFiles("", "", str(path)), "tls").changed() for path in (both, one.file)]
    assert changes[0] == changes[1] != ClientTrust(None, "tls").changed()
