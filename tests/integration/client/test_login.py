"""Client login: choice of name and secret, which servers receive them, and handling of rejections."""

import asyncio
import contextlib
import logging
import ssl
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import yaml

from cluster.client import Client, address, connect, connect_sync, connection
from cluster.client.credentials import PASSWORD_BYTES_MAX
from cluster.config import ClientPort, Layers, TlsFiles
from cluster.errors import ConfigError, ConnectionLostError, FilterError, RejectedError
from cluster.testing import LocalCluster
from cluster.users.document import encode, users_from
from cluster.users.secrets import stored_secret
from cluster.wire import frames
from cluster.wire.codec import encode_frame
from tests.support.brokers.shells import sockets
from tests.support.clients.scripted_broker import Behaviour, Broker, run
from tests.support.clients.server import QUICK, greeted
from tests.support.users.certificates import Authority

SECRET = "geheim-4711"


@pytest.fixture(autouse=True)
def _nobody_in_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KITTIWAKE_USER", raising=False)
    monkeypatch.delenv("KITTIWAKE_PASSWORD", raising=False)


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"))


def hello(broker: Broker, connection: int = -1) -> frames.Hello:
    """Return the Hello frame of a connection."""
    return broker.links[connection].of(frames.Hello)[0]


@contextlib.asynccontextmanager
async def listening(broker: Broker, tls: ssl.SSLContext | None = None) -> AsyncIterator[int]:
    """Make the broker listen on a free port, and yield the port."""
    server, port = await broker.listen(tls)
    try:
        yield port
    finally:
        server.close()


async def refused(broker: Broker, client: Awaitable[Client], bye: frames.Bye) -> ConnectionLostError:
    """Reject the client's first login, and return the exception that the client raises."""
    task = asyncio.ensure_future(client)
    await broker.until(lambda: greeted(broker))
    broker.link.send(bye)
    with pytest.raises(ConnectionLostError) as caught:
        await task
    return caught.value


# Who logs in -------------------------------------------------------------------------------------------------------


def test_user_and_password_are_in_the_first_frame() -> None:
    async def main() -> None:
        broker = Broker()
        async with Client([broker.connector], user="lab", password=SECRET) as client:
            assert (hello(broker).user, hello(broker).password) == ("lab", SECRET)
            assert client.client_id == hello(broker).client_id
            name, _, number = client.client_id.partition("/")
            assert (name, len(number)) == ("lab", 16)
        async with broker.client():
            assert (hello(broker).user, hello(broker).password) == ("", "")

    run(main)


def test_the_broker_puts_the_name_before_the_client_id() -> None:
    async def main() -> None:
        broker = Broker(Behaviour(welcome=False))
        task = asyncio.ensure_future(Client([broker.connector], password="a.b.c", **QUICK))
        await broker.until(lambda: greeted(broker))
        asked = hello(broker).client_id
        assert asked.startswith("/")
        welcome = frames.Welcome(frames.VERSION, 1, 60_000, 8, 1 << 20, 1 << 20, 9, 99, 9, client_id=f"lab{asked}")
        broker.link.send(welcome)
        client = await task
        assert client.client_id == f"lab{asked}"
        broker.link.cut()
        await broker.until(lambda: len(broker.links) == 2 and greeted(broker))
        assert hello(broker).client_id == asked
        broker.link.send(welcome)
        await client.close()

    run(main)


def test_the_environment_has_what_the_program_does_not_give(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        broker = Broker()
        monkeypatch.setenv("KITTIWAKE_USER", "lab")
        monkeypatch.setenv("KITTIWAKE_PASSWORD", f"{SECRET}\n")
        async with connect(connector=broker.connector):
            assert (hello(broker).user, hello(broker).password) == ("lab", SECRET)
        async with connect(connector=broker.connector, user="roof", password="other"):
            assert (hello(broker).user, hello(broker).password) == ("roof", "other")
        with pytest.raises(ConfigError, match="the password in KITTIWAKE_PASSWORD would go to roof in clear"):
            connect("roof")

    run(main)


def test_a_function_gives_the_password_for_each_connection() -> None:
    async def main() -> None:
        tokens = iter(range(100))

        async def asked() -> str:
            await asyncio.sleep(0)
            return f"token {next(tokens)}"

        ways: list[Callable[[], Any]] = [asked, lambda: f"token {next(tokens)}\n", lambda: asked()]
        for number, password in enumerate(ways):
            broker = Broker()
            async with Client([broker.connector], password=password, **QUICK):
                broker.link.cut()
                await broker.until(lambda: len(broker.links) == 2 and greeted(broker))  # noqa: B023
            assert [hello(broker, one).password for one in (0, 1)] == [f"token {2 * number + one}" for one in (0, 1)]

    run(main)


def test_a_function_that_fails_is_asked_again() -> None:
    async def main() -> None:
        broker = Broker()
        answers: list[Any] = [OSError("the directory is down"), OSError("still"), SECRET]

        def password() -> str:
            answer = answers.pop(0)
            if isinstance(answer, str):
                return answer
            raise answer

        async with Client([broker.connector], password=password, **QUICK):
            assert hello(broker).password == SECRET
        answers += [OSError(SECRET)] * 100_000
        # on a busy host the shortest timeout expires before the function is called
        for timeout_s in (0.05, 0.5, 5, 50):
            with pytest.raises(ConnectionLostError) as caught:
                await Client([broker.connector], password=password, connect_timeout_s=timeout_s, **QUICK)
            if caught.value.__cause__ is not None:
                break
        assert str(caught.value).endswith("the function that gives the password has raised OSError")
        assert caught.value.code == "unreachable"

    run(main)


@pytest.mark.parametrize(
    ("password", "text"),
    [
        (None, "the password is of type NoneType, it must be text"),
        (SECRET.encode(), "the password is of type bytes, it must be text"),
        (SECRET * 1000, f"the password or token has 11,000 bytes, a login takes {PASSWORD_BYTES_MAX:,} at most"),
        (f"{SECRET}\ud800", "the password has characters that are no valid text"),
    ],
)
def test_what_can_t_be_a_password_ends_the_client_at_once(password: Any, text: str) -> None:
    async def main() -> None:
        broker = Broker()
        with pytest.raises(ConnectionLostError) as caught:
            await Client([broker.connector], password=lambda: password)
        assert (str(caught.value), caught.value.code) == (text, "config")
        assert not broker.links
        if password is not None:
            with pytest.raises(ConfigError) as wrong:
                Client([broker.connector], password=password)
            assert str(wrong.value) == text

    run(main)


@pytest.mark.parametrize("user", ["", "lab\n", "x" * 65, 7])
def test_what_can_t_be_a_user_is_refused(user: Any) -> None:
    with pytest.raises(ConfigError, match="user is "):
        connect(user=user)


def test_the_longest_password_fits_the_longest_login() -> None:
    password = "p" * PASSWORD_BYTES_MAX
    longest = frames.Hello(1, "i" * 128, 2**64 - 1, 2**31, True, 2**31, 2**31, 2**63, "u" * 64, password)
    assert len(encode_frame(longest)) - 4 <= 8192


# What the broker says to it ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("login", "the name or the secret is wrong"),
        ("client_id", "user 'lab' may use the client ids 'lab' and 'lab/...'"),
    ],
)
def test_a_refused_login_ends_the_client(code: str, reason: str) -> None:
    async def main() -> None:
        broker = Broker(Behaviour(welcome=False))
        client = Client([broker.connector], user="lab", password=lambda: SECRET)
        error = await refused(broker, client, frames.Bye(code, reason))
        assert (error.code, str(error)) == (code, reason)
        assert len(broker.links) == 1

    run(main)


@pytest.mark.parametrize("code", ["too_many", "unavailable"])
def test_a_login_that_may_pass_in_a_moment_is_tried_again(code: str) -> None:
    async def main() -> None:
        broker = Broker(Behaviour(welcome=False))
        task = asyncio.ensure_future(Client([broker.connector], user="lab", password=SECRET, **QUICK))
        await broker.until(lambda: greeted(broker))
        broker.behaviour.welcome = True
        broker.link.send(frames.Bye(code, "not at the moment"))
        client = await task
        assert client.disconnections == {code: 1}
        await client.close()

    run(main)


def test_a_token_that_has_ended_is_renewed_by_a_function_alone() -> None:
    async def main() -> None:
        broker = Broker()
        tokens = iter(["first", "second"])
        async with Client([broker.connector], password=lambda: next(tokens), **QUICK) as client:
            broker.link.send(frames.Bye("expired", "the token has ended"))
            await broker.until(lambda: len(broker.links) == 2 and greeted(broker))
            assert hello(broker).password == "second"
            await client.publish({"n": 1})
        async with Client([broker.connector], password="first", **QUICK) as client:
            stream = await client.subscribe()
            broker.link.send(frames.Bye("expired", "the token has ended"))
            with pytest.raises(ConnectionLostError, match="renews it by itself if `password` is a function") as caught:
                await anext(stream)
            assert caught.value.code == "expired"
        assert len(broker.links) == 3

    run(main)


def test_a_login_that_is_too_long_for_the_broker_is_reported_with_a_remedy() -> None:
    async def main() -> None:
        broker = Broker(Behaviour(welcome=False))
        client = Client([broker.connector], password="t" * 5000)
        error = await refused(broker, client, frames.Bye("too_large", "the limit is 4096"))
        assert str(error).endswith("client_limits.first_frame_bytes may be up to 8192")

    run(main)


def test_a_denied_action_is_reported_with_the_brokers_message() -> None:
    async def main() -> None:
        broker = Broker(Behaviour(refuses={"district == 4"}))
        async with Client([broker.connector], user="lab", password=SECRET) as client:
            with pytest.raises(FilterError, match="no district == 4"):
                await client.subscribe("district == 4")
            reason = 'permission: this user publishes only kind == "air"'
            broker.behaviour.rejects[1] = reason
            with pytest.raises(RejectedError) as caught:
                await client.publish({"kind": "noise"})
            assert caught.value.reason == reason

    run(main)


# Without TLS -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "url", ["broker.example", "kittiwake://127.0.0.1:7400,192.0.2.1:7400", "kittiwake://[2001:db8::1]"]
)
def test_a_password_does_not_leave_the_machine_in_clear(url: str) -> None:
    with pytest.raises(ConfigError, match="in clear; the address of a port with TLS begins with kittiwakes://"):
        connect(url, user="lab", password=SECRET)
    connect(url, user="lab")
    connect("kittiwake://localhost,127.0.0.1:1,[::1]", user="lab", password=SECRET)


def test_a_password_goes_in_clear_to_no_address_that_the_broker_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(address, "is_loopback", lambda host: host == "localhost")

    async def main() -> None:
        home, elsewhere = Broker(Behaviour(welcome=False)), Broker()
        async with listening(home) as port, listening(elsewhere) as other_port:
            client = connect(f"localhost:{port}", client_id="lab", durable=True, user="lab", password=SECRET, **QUICK)
            task = asyncio.ensure_future(client)
            await home.until(lambda: greeted(home))
            home.behaviour.welcome = True
            home.link.send(frames.Bye("redirect", "it lives elsewhere", f"127.0.0.1:{other_port}"))
            await task  # by the address that it was given
            assert client._connection.trouble == "the password would go to 127.0.0.1 in clear"
            assert not elsewhere.links
            await client.close()

    run(main)


@pytest.mark.parametrize(
    "url",
    [
        f"kittiwakes://lab:{SECRET}@broker.example",
        f"lab:{SECRET},x/@broker.example",
        f"amqp://lab:{SECRET}@broker.example",
        f"kittiwakes://broker.example/?password={SECRET}",
    ],
)
def test_an_address_with_a_password_is_refused_and_not_shown(url: str) -> None:
    with pytest.raises(ConfigError) as caught:
        connect(url)
    assert SECRET not in "".join(traceback.format_exception(caught.value))


# TLS ---------------------------------------------------------------------------------------------------------------


def test_by_tls(authority: Authority) -> None:
    async def main() -> None:
        broker = Broker()
        async with listening(broker, authority.server("localhost")) as port:
            url = f"kittiwakes://localhost:{port}"
            async with connect(url, user="lab", password=SECRET, ca=authority.file) as client:
                assert hello(broker).password == SECRET
                assert client.url == url
                assert await client.publish_many({"n": n} for n in range(10_000)) == 10_000
            async with connect(f"kittiwakes://127.0.0.1:{port}", ca=str(authority.file), server_name="localhost"):
                assert len(broker.links) == 2

    run(main)


def test_a_handshake_may_take_longer_than_a_login_without_tls(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "ATTEMPT_TIMEOUT_S", 0)

    async def main() -> None:
        broker = Broker()
        async with (
            listening(broker, authority.server("localhost")) as port,
            connect(f"kittiwakes://localhost:{port}", ca=authority.file),
        ):
            assert len(broker.links) == 1

    run(main)


def test_a_crowd_shakes_hands_a_few_at_a_time(authority: Authority, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(address, "HANDSHAKES", 2)

    async def main() -> None:
        came: list[asyncio.BaseTransport] = []

        class Silent(asyncio.Protocol):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                came.append(transport)

        server = await asyncio.get_running_loop().create_server(Silent, "127.0.0.1", 0)
        url = f"kittiwakes://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        clients = [connect(url, ca=authority.file, **QUICK) for _ in range(5)]
        tasks = [asyncio.ensure_future(client) for client in clients]
        for count in (2, 4):
            while len(came) < count:
                await asyncio.sleep(0)
            for _ in range(100):
                await asyncio.sleep(0)
            assert len(came) == count
            for transport in came[-2:]:
                transport.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        server.close()

    run(main)


OTHER_NAME = "not valid for 'localhost'; `server_name` sets the name that the certificate must have"


@pytest.mark.parametrize(
    ("host", "expired", "trusted", "text"),
    [
        ("other.example", False, True, OTHER_NAME),
        ("127.0.0.1", False, True, OTHER_NAME),
        ("localhost", False, False, "`ca` names the file of an authority that is to be trusted"),
        ("localhost", True, True, "certificate has expired"),
    ],
)
def test_a_wrong_certificate_is_refused_before_the_secret_is_sent(
    authority: Authority, tmp_path: Path, host: str, expired: bool, trusted: bool, text: str
) -> None:
    async def main() -> None:
        broker = Broker()
        ca = authority.file if trusted else Authority(tmp_path).file
        async with listening(broker, authority.server(host, expired=expired)) as port:
            with pytest.raises(ConnectionLostError) as caught:
                await connect(f"kittiwakes://localhost:{port}", password=SECRET, ca=ca)
        assert caught.value.code == "tls"
        assert str(caught.value).startswith(f"the certificate of localhost:{port} is refused: ")
        assert str(caught.value).endswith(text)
        assert not any(link.frames for link in broker.links)

    run(main)


def test_one_host_with_a_wrong_certificate_does_not_stop_the_others(authority: Authority) -> None:
    async def main() -> None:
        wrong, right = Broker(), Broker()
        contexts = authority.server("other.example"), authority.server("localhost")
        async with listening(wrong, contexts[0]) as wrong_port, listening(right, contexts[1]) as right_port:
            url = f"kittiwakes://localhost:{wrong_port},localhost:{right_port}"
            async with connect(url, password=SECRET, ca=authority.file, **QUICK):
                assert hello(right).password == SECRET
        assert not any(link.frames for link in wrong.links)

    run(main)


@pytest.mark.parametrize("by_move", [True, False])
def test_addresses_that_the_broker_names_are_reached_by_tls_and_verified(authority: Authority, by_move: bool) -> None:
    """The first address has no TLS and the second has the wrong certificate; the client logs in only at the third."""

    async def main() -> None:
        first, plain, wrong, home = (Broker() for _ in range(4))
        async with (
            listening(first, authority.server("localhost")) as port,
            listening(plain) as plain_port,
            listening(wrong, authority.server("127.0.0.1")) as wrong_port,
            listening(home, authority.server("localhost")) as home_port,
        ):
            options = QUICK | {"user": "lab", "password": SECRET, "ca": authority.file, "client_id": "lab"}
            client = await connect(f"kittiwakes://localhost:{port}", durable=not by_move, **options)
            named = [f"127.0.0.1:{one}" for one in (plain_port, wrong_port, home_port)]
            if by_move:
                first.link.send(frames.Move(named))
            else:
                for count, elsewhere in enumerate(named, 1):
                    await first.until(lambda: len(first.links) == count and greeted(first))  # noqa: B023
                    first.link.send(frames.Bye("redirect", "it lives elsewhere", elsewhere))
            await home.until(lambda: greeted(home))
            assert hello(home).password == SECRET
            assert not any(link.frames for broker in (plain, wrong) for link in broker.links)
            first.link.cut()
            await client.close()
            # The URL may be passed to another program, which must verify the same certificate.
            assert client.url.startswith(f"kittiwakes://{named[0] if by_move else named[2]},")
            async with connect(f"kittiwakes://{named[2]},localhost:{port}", **options):
                assert len(home.links) == 2

    run(main)


def test_tls_on_only_one_side_is_reported(authority: Authority) -> None:
    async def main() -> None:
        broker = Broker()
        async with listening(broker) as plain_port, listening(broker, authority.server("localhost")) as port:
            with pytest.raises(ConnectionLostError, match="does not speak TLS") as caught:
                await connect(f"kittiwakes://localhost:{plain_port}", password=SECRET, ca=authority.file)
            assert str(caught.value).endswith("the address of such a port begins with kittiwake://")
            client = connect(f"kittiwake://localhost:{port}", **QUICK)
            task = asyncio.ensure_future(client)
            while not client._connection.trouble.endswith("the address of a port with TLS begins with kittiwakes://"):
                await asyncio.sleep(0)
            await client.close()
            with pytest.raises(ConnectionLostError, match="closed"):
                await task
        assert not any(link.frames for link in broker.links)

    run(main)


def test_a_client_shows_its_certificate(authority: Authority, tmp_path: Path) -> None:
    async def main() -> None:
        devices = Authority(tmp_path, "devices")
        loop = asyncio.get_running_loop()
        shown: asyncio.Future[Any] = loop.create_future()

        class Listening(asyncio.Protocol):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                shown.set_result(transport.get_extra_info("peercert"))

        context = authority.server("localhost", trusts=devices)
        server = await loop.create_server(Listening, "127.0.0.1", 0, ssl=context)
        url = f"kittiwakes://localhost:{server.sockets[0].getsockname()[1]}"
        client = connect(url, ca=authority.file, certificate=devices.certificate("gateway-7.example", name="gateway"))
        assert client.client_id.startswith("/")
        task = asyncio.ensure_future(client)
        assert (await shown)["subjectAltName"] == (("DNS", "gateway-7.example"),)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        server.close()

    run(main)


def test_renewed_files_are_used_from_the_next_connection_on(authority: Authority, tmp_path: Path) -> None:
    async def main() -> None:
        broker = Broker()
        renewed = Authority(tmp_path, "renewed")
        trusted = tmp_path / "trusted.pem"
        trusted.write_bytes(authority.file.read_bytes())
        async with (
            listening(broker, authority.server("localhost")) as port,
            listening(broker, renewed.server("localhost")) as other_port,
        ):
            url = f"kittiwakes://localhost:{port},localhost:{other_port}"
            async with connect(url, ca=trusted, **QUICK):
                trusted.write_bytes(renewed.file.read_bytes() * 2)
                broker.link.cut()
                await broker.until(lambda: len(broker.links) == 2 and greeted(broker))

    run(main)


def test_files_that_can_t_be_used_are_named(authority: Authority, tmp_path: Path) -> None:
    url = "kittiwakes://localhost"
    certificate, key = authority.certificate("lab")
    junk = tmp_path / "junk.pem"
    junk.write_text("no certificate")
    wrong: list[tuple[dict[str, Any], str]] = [
        ({"ca": tmp_path / "none.pem"}, "none.pem: No such file"),
        ({"ca": junk}, "junk.pem: no certificates of authorities"),
        ({"certificate": (certificate, junk)}, "no certificate and its key"),
        ({"certificate": (certificate, tmp_path / "none.key")}, "none.key: No such file"),
        ({"certificate": str(certificate)}, "two files"),
        ({"certificate": (certificate,)}, "two files"),
    ]
    for options, text in wrong:
        with pytest.raises(ConfigError, match=text):
            connect(url, **options)
    for options in ({"ca": authority.file}, {"certificate": (certificate, key)}, {"server_name": "x"}):
        with pytest.raises(ConfigError, match="is for TLS, and kittiwake://localhost is without"):
            connect("localhost", **options)
        with pytest.raises(ConfigError, match="a connector brings its own TLS"):
            connect("localhost", connector=Broker().connector, **options)


# The secret stays secret -------------------------------------------------------------------------------------------


def test_the_secret_is_in_no_log_repr_or_traceback(authority: Authority, caplog: pytest.LogCaptureFixture) -> None:
    seen: list[str] = []

    async def main() -> None:
        asyncio.get_running_loop().set_debug(True)
        broker = Broker()
        async with listening(broker, authority.server("localhost")) as port:
            url = f"kittiwakes://localhost:{port}"
            client = await connect(url, user="lab", password=SECRET, ca=authority.file, **QUICK)
            seen.extend(map(repr, (client, client.url, hello(broker), *vars(client._connection).values())))
            stream = await client.subscribe()
            broker.link.cut()
            await broker.until(lambda: len(broker.links) == 2 and greeted(broker))
            broker.link.send(frames.Bye("login", "the name or the secret is wrong"))
            with pytest.raises(ConnectionLostError) as caught:
                await anext(stream)
            seen.extend(traceback.format_exception(caught.value))
            await client.close()

    with caplog.at_level(logging.DEBUG):
        run(main)
    assert len(seen) > 10
    assert "connection lost" in caplog.text
    assert SECRET not in "".join(seen) + caplog.text


def test_the_blocking_client_logs_in_likewise(authority: Authority) -> None:
    async def main() -> None:
        broker = Broker()

        def work(port: int) -> None:
            options: dict[str, Any] = {"ca": authority.file, "server_name": "localhost"}
            url = f"kittiwakes://127.0.0.1:{port}"
            with connect_sync(url, user="lab", password=lambda: SECRET, **options) as client:
                assert client.client_id.startswith("lab/")
                client.publish({"n": 1})

        async with listening(broker, authority.server("localhost")) as port:
            await asyncio.to_thread(work, port)
        assert hello(broker).password == SECRET

    run(main)


# A whole cluster ---------------------------------------------------------------------------------------------------


def users(**roles: str) -> dict[str, Any]:
    """Return a users document from name=role arguments. Every user's secret is SECRET."""
    stored = [str(stored_secret(SECRET))]
    return {
        "roles": {"operator": {"publish": "all", "receive": "all"}},
        "users": {name: {"role": role, "secrets": stored} for name, role in roles.items()},
    }


@pytest.mark.full
def test_a_cluster_lets_in_who_has_the_secret() -> None:
    async def main() -> None:
        async with LocalCluster(users=users(lab="operator", roof="operator")) as cluster:
            asked: list[str] = []

            def password() -> str:
                asked.append(SECRET)
                return SECRET

            async with cluster.connect("/station", user="lab", password=password, **QUICK) as client:
                assert client.client_id == "lab/station"
                stream = await client.subscribe("n > 0")
                await client.publish({"n": 1})
                assert (await anext(stream)).publisher == "lab/station"
                assert client._channel.link is not None
                client._channel.link.end("cut")
                await client.publish({"n": 2})
                assert (await anext(stream)).attributes == {"n": 2}
                assert (len(asked), client.client_id) == (2, "lab/station")
            refusals = [
                ("lab", "lab", "wrong", "login", "the name or the secret is wrong"),
                ("lab", "nobody", SECRET, "login", "the name or the secret is wrong"),
                ("roof", "lab", SECRET, "client_id", "user 'lab' may use the client ids 'lab' and 'lab/...'"),
            ]
            clients = [cluster.connect(one[0], user=one[1], password=one[2])._start() for one in refusals]
            for error, (*_, code, text) in zip(
                await asyncio.gather(*clients, return_exceptions=True), refusals, strict=True
            ):
                assert isinstance(error, ConnectionLostError)
                assert (error.code, str(error)) == (code, text)

    run(main)


def test_a_durable_session_is_found_with_the_password_of_that_moment() -> None:
    async def main() -> None:
        async with LocalCluster(connection_points=2, users=users(lab="operator")) as cluster:
            options: dict[str, Any] = QUICK | {"user": "lab", "durable": True}
            async with cluster.connect("lab", password=SECRET, **options) as client:
                await client.subscribe("n > 0")
                await client.publish({"n": 1})
            async with cluster.connect("lab", connection_point=1, password=lambda: SECRET, **options) as client:
                assert client.resumed
                assert client.held == {0: "n > 0"}
                assert (await anext(await client.subscribe("n > 0"))).attributes == {"n": 1}

    run(main)


def test_a_user_who_is_removed_ends_with_its_client() -> None:
    async def main() -> None:
        async with LocalCluster(users=users(lab="operator", roof="operator")) as cluster:
            client = await cluster.connect("lab", user="lab", password=lambda: SECRET, **QUICK)
            stream = await client.subscribe()
            await cluster.change_users(users(roof="operator"))
            with pytest.raises(ConnectionLostError) as caught:
                await anext(stream)
            assert caught.value.code == "login"
            await client.close()

    run(main)


@pytest.mark.full
def test_sessions_that_live_elsewhere_or_move_are_reached_by_tls(authority: Authority, tmp_path: Path) -> None:
    """The connection points advertise IP addresses, but their certificate is for a host name."""

    async def main() -> None:
        certificate, key = map(str, authority.certificate("broker.example"))
        settings = ClientPort(port=0, shared=False, tls=TlsFiles(certificate=certificate, key=key))
        stored = encode(users_from(yaml.safe_dump(users(lab="operator")).encode(), "users", tmp_path))
        async with sockets(layers=Layers(connection_points=2), client_port=settings) as cluster:
            await cluster.admin.users(stored)
            urls = [door.replace("kittiwake://", "kittiwakes://") for door in cluster.doors]
            options = QUICK | {"user": "lab", "password": SECRET, "ca": authority.file, "server_name": "broker.example"}
            async with connect(urls[0], client_id="lab/kept", durable=True, **options) as client:
                await client.subscribe("n > 0")
            async with connect(urls[1], client_id="lab/kept", durable=True, **options) as client:
                assert client.held == {0: "n > 0"}
                assert client.url.startswith(urls[0])
            async with connect(urls[0], **options) as publisher, connect(urls[1], **options) as moved:
                stream = await moved.subscribe("n > 0")
                publishing = asyncio.create_task(publisher.publish_many({"n": n} for n in range(1, 5001)))
                assert (await cluster.admin.scale(connection_points=1))["state"] == "done"
                assert [(await anext(stream)).attributes["n"] for _ in range(5000)] == list(range(1, 5001))
                await publishing
                assert moved.reconnections == 1
                assert moved.url.startswith(urls[0])

    run(main)
