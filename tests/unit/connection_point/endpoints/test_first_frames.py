"""A bad first frame from an unauthenticated client gets a clear error code or no reply, and leaks no state."""

import pytest

from cluster.config import Config
from cluster.wire import frames
from cluster.wire.codec import encode_frame
from cluster.wire.mqtt_state import DetachedPublication
from tests.first_frames import VALUES, Strangers, _framed
from tests.support.cluster.connection_point import Edge
from tests.unit.connection_point.users_support import greeting, users

FOR_MQTT = (
    frames.KeepIdentifiers(1),
    frames.BeginSession(),
    frames.DropWill(),
    frames.EndTurn(1, 0),
    frames.Suspended(),
    frames.HoldWill(),
    frames.PublishAgain(1, DetachedPublication(1, 1, b"", 0, "")),
)


@pytest.mark.full
def test_random_first_frames_leave_nothing_behind() -> None:
    strangers = Strangers(seed=7)
    strangers.come(6000)
    strangers.check()
    assert min(strangers.outcomes[one] for one in ("malformed", "welcome", "judged", "more", "client_id")) > 10


@pytest.fixture
def edge() -> Edge:
    made = Edge(Config())
    made.feed(users())
    return made


def test_a_hello_that_is_cut_anywhere_is_waited_for_and_then_ended(edge: Edge) -> None:
    whole = encode_frame(greeting("pza"))
    for place in range(len(whole)):
        connection = edge.connect()
        edge.raw(connection, whole[:place])
        assert edge.heard(connection) == []
        if place % 100 == 0:
            edge.pass_ms(5_001)
            assert edge.bye(connection).code == "timeout"
        else:
            edge.raw(connection, whole[place:])
            assert isinstance(edge.heard(connection)[0], frames.Welcome)
            edge.close(connection)


@pytest.mark.parametrize("place", range(1, len(frames.Hello.__struct_fields__) + 1))
def test_a_field_of_another_type_is_malformed(edge: Edge, place: int) -> None:
    """The value may instead be rejected as invalid, but never causes an internal error."""
    good = [1, 1, "pza/1", 5, 10, False, 0, 0, 0, "pza", "made"]
    codes = set()
    for value in VALUES:
        connection = edge.connect()
        edge.raw(connection, _framed([*good[:place], value, *good[place + 1 :]]))
        edge.pass_ms(1000)
        heard = edge.heard(connection)
        codes |= {last.code if isinstance(last, frames.Bye) else "welcome" for last in heard[-1:]}
        edge.close(connection)
    assert "malformed" in codes
    assert codes <= {"malformed", "welcome", "version", "client_id", "login", "durable"}


def test_secrets_of_every_length_are_wrong_and_nothing_else(edge: Edge) -> None:
    for secret in ("\0", "made\0", "x" * 3900, "ñ" * 1900, " made", "MADE"):
        connection = edge.connect()
        edge.say(connection, greeting("pza", secret))
        edge.pass_ms(1000)
        assert edge.bye(connection).code == "login"
    connection = edge.connect()
    edge.say(connection, greeting("pza", "x" * 8192))
    assert edge.bye(connection).code == "too_large"


def test_each_frame_but_hello_is_malformed_before_the_login(edge: Edge) -> None:
    others = (
        *(frames.Publish(1, 1, b"", b""), frames.Subscribe(1, 0, "a == 1", "block"), frames.Unsubscribe(1, 0)),
        *(frames.Consumed(0), frames.Pong(), frames.Goodbye(), frames.Moved(), frames.Settle(b"", b"")),
        *(frames.Unpublish(1, None, 1), frames.SetAside(1, b"", b""), frames.CheckFit(1, 0), frames.EmitState(1, 0)),
        *(frames.SetContext(1, {}), frames.Define(1, "list"), frames.MoveOver(False), frames.RenewToken("")),
        *(frames.Advertise(0, "true"), frames.Unadvertise(0), frames.InterestHeard(0, 1), frames.RenewLease()),
        *(frames.AwaitSources(1, 0, 1), frames.ListSources(1, "true"), frames.Compressed(b""), frames.Progress(0)),
        *(frames.Original(b""), frames.GroupHeartbeat(0, 1, "g", "work"), *FOR_MQTT),
    )
    assert {type(one) for one in others} | {frames.Hello} == set(frames.ClientFrame.__args__)
    for frame in others:
        connection = edge.connect()
        edge.say(connection, frame)
        bye = edge.bye(connection)
        assert (bye.code, bye.reason) == ("malformed", f"{type(frame).__name__} before Hello")


@pytest.mark.parametrize("frame", FOR_MQTT)
def test_the_frames_of_mqtt_sessions_are_refused_on_the_native_port(edge: Edge, frame: frames.ClientFrame) -> None:
    connection = edge.connect()
    edge.say(connection, greeting("pza", "made"))
    edge.say(connection, frame)
    for_any_session = frames.EndTurn | frames.Suspended | frames.HoldWill | frames.DropWill
    meant_for = "MQTT" if isinstance(frame, for_any_session) else "kept sessions of MQTT"
    assert edge.bye(connection).reason == f"{type(frame).__name__} is for {meant_for}"
