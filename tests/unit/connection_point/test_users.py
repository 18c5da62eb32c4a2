"""Logins with authentication enabled: pending logins, accepted logins, and the timing of rejections."""

import msgspec
import pytest

from cluster.connection_point.clients.refusal_log import LINES_PER_S
from cluster.connection_point.login.authentication import DIRECTORY_CHECKS_MAX, DIRECTORY_MS, REFUSED_MS, TOO_MANY
from cluster.messages import (
    COORDINATOR_PEER,
    Authenticated,
    HomeFound,
    Log,
    PauseClient,
    Received,
    SessionOpened,
    Users,
    UsersInForce,
)
from cluster.users.directory import DirectoryAnswer, Hook
from cluster.users.document import UsersDocument, encode
from cluster.users.gate import NOBODY, WRONG
from cluster.users.secrets import parse_secret
from cluster.users.tokens import Tokens
from cluster.wire import frames
from cluster.wire.codec import encode_frame
from tests.support.cluster.connection_point import NOW_US, Edge, hello
from tests.support.users.tokens import ISSUER, keys, public, token, unsigned
from tests.unit.connection_point.users_support import (
    EVERYBODY,
    ROLES,
    SECRET,
    checks,
    edge,
    greeting,
    password,
    say,
    users,
)

__all__ = ["edge"]


def test_a_version_is_confirmed() -> None:
    edge = Edge()
    edge.feed(users(7))
    assert edge.to_peers() == [(COORDINATOR_PEER, UsersInForce(7))]


def test_a_user_is_welcomed_with_the_client_id_that_counts(edge: Edge) -> None:
    for said, told in (("/1", "pza/1"), ("pza/2", "")):
        connection = say(edge, greeting("pza", client_id=said))
        (welcome,) = edge.heard(connection)
        assert isinstance(welcome, frames.Welcome)
        assert welcome.client_id == told
        ((_, opened),) = edge.to_peers()
        assert isinstance(opened, SessionOpened)
        assert opened.client_id == f"pza/{said[-1]}"


def test_a_certificate_is_enough(edge: Edge) -> None:
    connection = say(edge, greeting("", ""), certificate_name="gateway.city.example")
    (welcome,) = edge.heard(connection)
    assert isinstance(welcome, frames.Welcome)
    assert welcome.client_id == "gateway/1"


@pytest.mark.full
def test_every_refusal_is_sent_after_a_second_with_the_same_bytes(edge: Edge) -> None:
    """An unknown name, a wrong secret, a disabled user, one with no secret, a wrong password: 2,000 of each."""
    for _ in range(20):
        refused = []
        for _ in range(100):
            for said in (("nobody", SECRET), ("pza", "wrong"), ("away", SECRET), ("gateway", "x"), ("maria", "wrong")):
                refused.append(say(edge, greeting(*said)))
            if edge.machine.parts.authentication._checking:
                edge.feed(Authenticated(refused[-1], None))
        edge.pass_ms(REFUSED_MS - 1)
        assert not edge.written
        edge.pass_ms(1)
        told = {encode_frame(edge.bye(connection)) for connection in refused}
        assert told == {encode_frame(frames.Bye("login", WRONG))}
    assert edge.machine.counters["logins_wrong"] == 10_000
    assert edge.to_peers() == []


def test_an_anonymous_client_learns_that_a_login_is_required(edge: Edge) -> None:
    connection = say(edge, hello("lab"))
    edge.pass_ms(REFUSED_MS)
    assert edge.bye(connection) == frames.Bye("login", NOBODY)


def test_another_users_client_id_is_refused_before_its_home_is_revealed(edge: Edge) -> None:
    """The client that holds the id, durable or not, is unaffected."""
    owner = say(edge, greeting("pza", client_id="pza/1"))
    edge.heard(owner)
    edge.to_peers()
    for durable in (False, True):
        for end in ("pza/1", "pza"):
            other = say(edge, greeting("gateway", "", end, durable=durable), certificate_name="gateway.city.example")
            edge.pass_ms(REFUSED_MS)
            reason = "user 'gateway' may use the client ids 'gateway' and 'gateway/...'"
            assert edge.bye(other) == frames.Bye("client_id", reason)
    assert edge.to_peers() == []
    assert edge.heard(owner) == []
    assert owner not in edge.closed


def test_frames_wait_while_a_password_is_checked(edge: Edge) -> None:
    connection = edge.connect()
    out = edge.feed(edge.bytes_of(connection, greeting("maria", "chosen"), frames.Subscribe(1, 0, "a == 1", "block")))
    (check,) = checks(out)
    assert PauseClient(connection) in out
    assert edge.heard(connection) == []
    edge.feed(Authenticated(connection, check.check.run()))
    (welcome,) = edge.heard(connection)
    assert isinstance(welcome, frames.Welcome)
    assert any(type(message).__name__ == "ChangeSubscriptions" for _, message in edge.to_peers())
    again = edge.connect()
    assert not checks(edge.feed(edge.bytes_of(again, greeting("maria", "chosen", "/2"))))
    assert isinstance(edge.heard(again)[0], frames.Welcome)


def test_a_second_hello_is_malformed_once_the_first_is_decided(edge: Edge) -> None:
    connection = edge.connect()
    (check,) = checks(edge.feed(edge.bytes_of(connection, greeting("maria", "chosen"), greeting("pza"))))
    edge.feed(Authenticated(connection, check.check.run()))
    assert edge.bye(connection).code == "malformed"


def test_with_many_passwords_to_check_refusals_wait_and_secrets_still_work(edge: Edge) -> None:
    waiting = [say(edge, greeting("maria", f"guess {number}")) for number in range(10)]
    late = [say(edge, greeting("maria", "chosen")), say(edge, greeting("nobody"))]
    assert isinstance(edge.heard(say(edge, greeting("pza")))[0], frames.Welcome)
    edge.pass_ms(REFUSED_MS)
    assert [connection for connection in late if connection in edge.closed] == [], "refusals keep their order"
    for connection in waiting:
        edge.feed(Authenticated(connection, None))
    edge.pass_ms(50)
    assert [edge.bye(connection) for connection in late] == [frames.Bye("login", WRONG)] * 2


def test_with_many_requests_to_the_directory_others_must_retry(edge: Edge) -> None:
    edge.feed(users(2, Hook("http://127.0.0.1/login")))
    for number in range(DIRECTORY_CHECKS_MAX):
        say(edge, greeting(f"guest-{number}"))
    late = [say(edge, greeting("guest")), say(edge, greeting("pza", "wrong"))]
    edge.pass_ms(DIRECTORY_MS)
    assert [edge.bye(connection) for connection in late] == [frames.Bye("too_many", TOO_MANY.reason)] * 2


def test_the_time_to_log_in_does_not_count_what_a_check_takes(edge: Edge) -> None:
    connection = say(edge, greeting("maria", "chosen"))
    edge.pass_ms(60_000)
    edge.feed(Authenticated(connection, parse_secret(password("chosen"))))
    assert isinstance(edge.heard(connection)[0], frames.Welcome)


def test_a_client_that_leaves_during_its_check_is_dropped(edge: Edge) -> None:
    connection = say(edge, greeting("maria", "chosen"))
    edge.close(connection)
    edge.feed(Authenticated(connection, None))
    edge.pass_ms(REFUSED_MS)
    assert edge.heard(connection) == []
    refused = say(edge, greeting("nobody"))
    edge.close(refused)
    edge.pass_ms(REFUSED_MS)
    assert edge.heard(refused) == []
    assert not edge.machine.parts.authentication._attempts


def test_a_user_that_ends_loses_its_connections_at_once(edge: Edge) -> None:
    connections = {name: say(edge, greeting(name)) for name in ("pza",)}
    connections["gateway"] = say(edge, greeting("", ""), certificate_name="gateway.city.example")
    asking = say(edge, greeting("pza", client_id="/durable", durable=True))
    edge.written.clear()
    edge.feed(users(2, pza=msgspec.structs.replace(EVERYBODY["pza"], disabled=True)))
    for connection in (connections["pza"], asking):
        assert edge.bye(connection) == frames.Bye("login", "this user is no longer allowed to connect")
    assert connections["gateway"] not in edge.closed
    edge.feed(Received(COORDINATOR_PEER, HomeFound("pza/durable", asking, 0, "")))
    edge.feed(users(3, gateway=None))
    assert edge.bye(connections["gateway"]).code == "login"


def test_the_first_user_ends_the_connections_without_a_login() -> None:
    edge = Edge()
    connection = edge.login("lab")
    waiting = edge.connect()
    edge.feed(users())
    assert edge.bye(connection).code == "login"
    edge.say(waiting, greeting("pza"))
    assert isinstance(edge.heard(waiting)[0], frames.Welcome)


def test_a_role_limits_connections_and_durable_sessions(edge: Edge) -> None:
    for client_id in ("/1", "/2"):
        say(edge, greeting("pza", client_id=client_id))
    third = say(edge, greeting("pza", client_id="/3"))
    reason = "user 'pza' has 2 connections, as many as its role allows (limits.connections)"
    assert edge.bye(third) == frames.Bye("too_many", reason)
    first_again = say(edge, greeting("pza", client_id="/1"))
    assert isinstance(edge.heard(first_again)[0], frames.Welcome), "it replaces its older connection"
    edge.close(first_again)
    assert isinstance(edge.heard(say(edge, greeting("pza", client_id="/3")))[0], frames.Welcome)


def test_connections_are_counted_right_though_there_were_no_users_for_a_while(edge: Edge) -> None:
    connections = [say(edge, greeting("pza", client_id=client_id)) for client_id in ("/1", "/2")]
    edge.feed(Received(COORDINATOR_PEER, Users(2, b"")))
    for connection in connections:
        edge.close(connection)
    edge.feed(users(3))
    for client_id in ("/3", "/4"):
        assert isinstance(edge.heard(say(edge, greeting("pza", client_id=client_id)))[0], frames.Welcome)


def test_a_role_limits_durable_sessions(edge: Edge) -> None:
    def ask(client_id: str) -> int:
        connection = say(edge, greeting("pza", client_id=client_id, durable=True))
        edge.feed(Received(COORDINATOR_PEER, HomeFound(f"pza{client_id}", connection, 0, "")))
        return connection

    assert ask("/1") not in edge.closed
    reason = "user 'pza' has 1 durable sessions, the role's limit (limits.durable_sessions)"
    assert edge.bye(ask("/2")) == frames.Bye("durable", reason)


def test_operators_read_why_and_never_a_secret(edge: Edge) -> None:
    connection = edge.connect("192.0.2.7")
    out = edge.feed(edge.bytes_of(connection, greeting("pza", "hunter2")))
    assert [one for one in out if isinstance(one, Log)] == [
        Log("login refused: user 'pza' from 192.0.2.7: the secret is wrong or has expired")
    ]
    logged = 0
    for _ in range(LINES_PER_S * 3):
        out = edge.feed(edge.bytes_of(edge.connect(), greeting("x\n" * 500, "hunter2")))
        logged += sum(isinstance(one, Log) for one in out)
        assert "hunter2" not in repr(out)
        assert all(len(one.text) < 300 and "\n" not in one.text for one in out if isinstance(one, Log))
    assert logged == LINES_PER_S - 1


def test_a_stranger_writes_no_lines_of_its_own_into_the_log(edge: Edge) -> None:
    tokens = Tokens(issuer=ISSUER, audience="kittiwake", keys=keys(public("ES", "ES256")))
    edge.feed(Received(COORDINATOR_PEER, Users(2, encode(UsersDocument(ROLES, EVERYBODY, tokens=tokens)))))
    name = "x\nlogin accepted: boss" + "x" * 1000
    forged = unsigned({"alg": "ES256", "crit": [name], name: 1}, "AAAA")
    out = edge.feed(edge.bytes_of(edge.connect("192.0.2.7"), greeting("", forged)))
    (line,) = [one.text for one in out if isinstance(one, Log)]
    assert "x?login accepted" in line
    assert line.isprintable()
    assert len(line) < 500


def test_a_secret_does_not_show_where_frames_are_shown() -> None:
    assert "hunter2" not in repr(greeting("pza", "hunter2"))


# Guests -----------------------------------------------------------------------------------------------------------


def test_a_directory_has_two_seconds(edge: Edge) -> None:
    edge.feed(users(2, Hook(url="https://directory.city.example/")))
    connection = edge.connect()
    assert checks(edge.feed(edge.bytes_of(connection, greeting("luis"))))
    edge.pass_ms(DIRECTORY_MS - 1)
    assert edge.heard(connection) == []
    edge.pass_ms(1)
    assert edge.bye(connection) == frames.Bye("unavailable", "the directory of users does not answer")
    assert edge.machine.counters["logins_unavailable"] == 1

    edge.feed(Authenticated(connection, DirectoryAnswer("sensor", 60)))
    late = edge.connect()
    assert not checks(edge.feed(edge.bytes_of(late, greeting("luis")))), "a late answer serves the next try"
    assert isinstance(edge.heard(late)[0], frames.Welcome)


def test_a_login_by_a_token_ends_with_it(edge: Edge) -> None:
    time_s = NOW_US // 1_000_000
    text = keys(public("ES", "ES256", kid="one"))
    tokens = Tokens(issuer=ISSUER, audience="kittiwake", keys=text)
    edge.feed(Received(COORDINATOR_PEER, Users(2, encode(UsersDocument(ROLES, tokens=tokens)))))
    long = token(exp=time_s + 600, iat=time_s, more="x" * 5000)
    connection = say(edge, greeting("", long))
    (welcome,) = edge.heard(connection)
    assert isinstance(welcome, frames.Welcome)
    assert welcome.client_id == "ana/1"
    for _ in range(60):
        edge.pass_ms(9_999)
        edge.say(connection, frames.Pong())
    assert connection not in edge.closed
    edge.pass_ms(60)
    assert edge.bye(connection) == frames.Bye("expired", "the login has ended, as its token said")
    over = say(edge, greeting("", token(exp=time_s - 1, iat=time_s)))
    edge.pass_ms(REFUSED_MS)
    assert edge.bye(over) == frames.Bye("expired", "the token has expired")
