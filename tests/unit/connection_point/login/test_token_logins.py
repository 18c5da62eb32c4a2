"""Connections whose tokens share a subject each get their own token's role, and renew it without reconnecting."""

import msgspec
import pytest

from cluster.config import Config
from cluster.messages import COORDINATOR_PEER, HomeFound, Received, Users
from cluster.users.document import Limits, Role, User, UsersDocument, encode
from cluster.users.tokens import Tokens
from cluster.wire import frames
from tests.support.cluster.connection_point import NOW_US, Edge, publish
from tests.support.mqtt.scripted import Scripted
from tests.support.mqtt.world import MqttWorld
from tests.support.users.tokens import ISSUER, keys, public, token
from tests.unit.connection_point.users_support import greeting, say
from tests.unit.mqtt import guest_wills_support

NOW_S = NOW_US // 1_000_000
ROLES = {"district": Role(receive="district == 3"), "operator": Role(publish="all", receive="all")}
TOKENS = Tokens(issuer=ISSUER, audience="kittiwake", keys=keys(public("ES", "ES256")))


def install(edge, users=None, **roles):
    document = UsersDocument(ROLES | roles, users or {}, TOKENS)
    edge.feed(Received(COORDINATOR_PEER, Users(edge.machine.parts.gate.version + 1, encode(document))))


@pytest.fixture
def edge():
    made = Edge(Config())
    install(made)
    return made


def issued(role, seconds=600, **claims):
    return token(role=role, iat=NOW_S, exp=NOW_S + seconds, **claims)


def login(edge, role, client_id, seconds=600, *, durable=False):
    """Return the connection and its session."""
    connection = say(edge, greeting("", issued(role, seconds), client_id, durable=durable))
    if durable:
        edge.feed(Received(COORDINATOR_PEER, HomeFound(f"ana{client_id}", connection, 0, "")))
    return connection, edge.machine.parts.table.connections[connection].session


def test_a_connection_does_not_gain_the_role_of_a_later_token(edge):
    _, narrow = login(edge, "district", "/1")
    wide, _ = login(edge, "operator", "/2")
    edge.close(wide)
    install(edge, operator=msgspec.structs.replace(ROLES["operator"], limits=Limits(connections=5)))
    assert narrow.permission.receives == "district == 3"


@pytest.mark.parametrize("is_away", [False, True])
def test_a_session_follows_a_change_of_its_own_role(edge, is_away):
    connection, narrow = login(edge, "district", "/1", durable=is_away)
    if is_away:
        edge.close(connection)
    _, wide = login(edge, "operator", "/2")
    install(edge, district=Role())
    assert (narrow.permission.receives, wide.permission.receives) == ("none", "all")


def test_a_guest_does_not_become_the_user_who_is_added_under_its_name(edge):
    connection, _ = login(edge, "district", "/1")
    edge.heard(connection)
    install(edge, {"ana": User(role="operator", certificate="ana.example")})
    assert edge.bye(connection).code == "login"


def test_logins_with_other_limits_do_not_refill_each_others_budget_for_filters(edge):
    install(edge, district=Role(receive="all", limits=Limits(filter_ms_per_s=1)))
    parts = edge.machine.parts
    slow, fast = (parts.table.connections[login(edge, role, f"/{role}")[0]] for role in ROLES)
    parts.filter_work.spend(slow, 1_000_000)
    assert not parts.filter_work.must_wait(fast, None)
    assert parts.filter_work.must_wait(slow, None)


def test_logins_with_other_rates_do_not_refill_each_others_budget_for_publishing(edge):
    install(edge, district=Role(publish="all", limits=Limits(publications_per_s=5)))
    (slow, session), _ = (login(edge, role, f"/{role}") for role in ROLES)
    edge.say(slow, publish(1, 5))
    login(edge, "operator", "/again")
    credit = edge.machine.parts.publication_intake.credit
    assert credit.renew(session)[0] == 0
    edge.say(slow, frames.RenewToken(issued("operator")))
    assert credit.renew(session)[0] > 5
    edge.say(slow, frames.RenewToken(issued("district")))
    edge.drain()  # the first renewal has used up its turn
    assert credit.renew(session)[0] == 0


def test_system_topics_follow_the_role_of_the_connection():
    world = MqttWorld(0, [])
    world.wait(1)
    guest_wills_support.install(world)
    narrow, wide = (
        Scripted(world, role, 0, "$SYS/#", username="ana", password=token(role=role).encode()) for role in ROLES
    )
    narrow.came.clear()
    world.wait(25)
    assert wide.messages()
    assert not narrow.messages()


def test_a_new_token_extends_the_login_and_brings_its_role(edge):
    connection, session = login(edge, "operator", "/1", seconds=2)
    (welcome,) = edge.heard(connection)
    assert 1000 <= welcome.ends_in_ms <= 2000
    edge.say(connection, frames.RenewToken(issued("district", 4)))
    assert edge.heard(connection) == [frames.TokenRenewed(welcome.ends_in_ms + 2000)]
    assert session.subscriptions.permission.receives == "district == 3"
    install(edge, district=Role())
    assert session.permission.receives == "none"
    edge.pass_ms(2900)
    assert session.connection in edge.machine.parts.table.connections
    edge.pass_ms(2200)
    assert edge.bye(connection).code == "expired"


@pytest.mark.parametrize(
    ("claims", "refusal"),
    [
        ({"sub": "eva"}, "the new token is that of 'eva', not of 'ana'"),
        ({"aud": "other"}, "the name or the secret is wrong"),
        ({"seconds": -1}, "the token has expired"),
        ({"more": "x" * 9000}, "the token is too long"),
    ],
)
def test_a_refused_token_changes_nothing(edge, claims, refusal):
    connection, session = login(edge, "district", "/1", seconds=2)
    (welcome,) = edge.heard(connection)
    renew = frames.RenewToken(issued("operator", **claims))
    edge.say(connection, renew)
    assert edge.heard(connection) == [frames.TokenRenewed(welcome.ends_in_ms, refusal)]
    assert session.permission.role == "district"
    assert renew.token not in repr(renew)


def test_a_login_without_a_token_cannot_be_renewed():
    edge = Edge()
    connection = edge.login()
    edge.say(connection, frames.RenewToken(issued("operator")))
    assert edge.heard(connection) == [frames.TokenRenewed(None, "this login is not by a token")]
