"""Requests rejected in a durable session: the client gets the reason, and the session is unchanged."""

from itertools import chain, repeat

import pytest

from cluster.config import Config
from cluster.connection_point.durable import moving
from cluster.messages import (
    COORDINATOR_PEER,
    DurableEnded,
    FindHome,
    MoveClients,
    Received,
    Stored,
    Tick,
)
from cluster.wire import frames
from cluster.wire.columns import UINT64, pack, unpack
from tests.support.cluster.connection_point import START_MS, Edge
from tests.support.cluster.durable import greet, live_here
from tests.unit.connection_point.retained.retained_disk_support import OTHER, Bench


def served() -> tuple[Bench, int]:
    """Return a connection point, and the connection of a durable session that was sent the positions 1 to 3."""
    bench = Bench()
    connection = greet(bench)
    live_here(bench, connection)
    bench.sync()
    assert isinstance(bench.heard(connection)[0], frames.Welcome)
    bench.say(connection, frames.Subscribe(0, 0, "a > 1", "block"))
    bench.confirm_changes()
    bench.drain()
    bench.sync()
    assert bench.heard(connection) == [frames.Done(0)]
    for sequence in (1, 2, 3):
        bench.deliver((0, sequence, [(bench.session_number(connection), [0])]))
    bench.drain()
    bench.sync()
    (notify,) = bench.heard(connection)
    assert isinstance(notify, frames.Notify)
    assert notify.positions == pack(UINT64, [1, 2, 3])
    return bench, connection


@pytest.mark.parametrize(
    ("said", "words"),
    [
        (frames.Consumed(4), "Consumed(4) is out of range of the notifications sent"),
        (frames.Settle(pack(UINT64, [4]), b""), "Settle names a position that was never sent"),
        (frames.Settle(b"", pack(UINT64, [4])), "Settle names a position that was never sent"),
        (frames.Settle(b"", b"", pack(UINT64, [4])), "Settle names a position that was never sent"),
        (frames.Settle(b"", b"", bytes(9)), "the columns of Settle are not of uint64"),
        (frames.Settle(bytes(7), b""), "the columns of Settle are not of uint64"),
        (frames.Settle(b"", bytes(9)), "the columns of Settle are not of uint64"),
    ],
)
def test_who_settles_what_there_is_not_is_sent_off_and_owed_what_it_was(said: frames.Frame, words: str) -> None:
    bench, connection = served()
    somebody = bench.login("somebody else")
    bench.say(connection, said)
    bye = bench.bye(connection)
    assert (bye.code, bye.reason) == ("malformed", words)
    bench.close(connection)
    assert (bench.machine.gauges()["durable_sessions"], bench.machine.gauges()["durable_queued"]) == (1, 3)
    assert somebody not in bench.closed
    again = greet(bench)
    bench.drain()
    bench.sync()
    notified = [one for one in bench.heard(again) if isinstance(one, frames.Notify)]
    assert [(one.positions, one.redelivered) for one in notified] == [(pack(UINT64, [1, 2, 3]), b"\1\1\1")]


def log_in(bench: Bench, window: int) -> int:
    connection = bench.connect()
    bench.say(connection, frames.Hello(frames.VERSION, "lab", 5, window, durable=True))
    bench.drain()
    return connection


def notified(bench: Bench, connection: int) -> list[tuple[int, int]]:
    """Return (position, redelivered) of the notifications that a connection has received since the last call."""
    sent = [one for one in bench.heard(connection) if isinstance(one, frames.Notify)]
    pairs = (zip(unpack(UINT64, one.positions), one.redelivered or repeat(0), strict=False) for one in sent)
    return list(chain.from_iterable(pairs))


def test_acknowledgements_from_an_earlier_connection_open_the_window_only_once_they_are_on_disk() -> None:
    bench, connection = served()
    bench.deliver((0, 4, [(bench.session_number(connection), [0])]))
    bench.close(connection)
    bench.drain()
    bench.sync()
    connection = log_in(bench, 3)
    opened = bench.disk.sync()
    bench.say(connection, frames.Consumed(3))
    bench.feed(Stored(opened))
    bench.drain()
    assert notified(bench, connection) == []
    bench.sync()
    assert [position for position, _ in notified(bench, connection)] == [4]


def test_after_a_crash_a_client_may_acknowledge_any_stored_notification() -> None:
    """It can be ahead of the flagged window, if the crash has undone drops at the quota."""
    bench, connection = served()
    for sequence in range(4, 21):
        bench.deliver((0, sequence, [(bench.session_number(connection), [0])]))
    bench.drain()
    bench.sync()
    bench = bench.again()
    connection = log_in(bench, 10)
    bench.sync()
    bench.say(connection, frames.Consumed(19))
    bench.drain()
    bench.sync()
    assert notified(bench, connection)[-1] == (20, 0)
    bench.say(connection, frames.Consumed(21))
    assert bench.bye(connection).code == "malformed"


def test_only_a_durable_session_settles_single_notifications() -> None:
    edge = Edge()
    connection = edge.login()
    edge.say(connection, frames.Settle(b"", b""))
    bye = edge.bye(connection)
    assert (bye.code, bye.reason) == ("malformed", "Settle in a session that is not durable")


def test_deliveries_are_not_counted_below_none() -> None:
    edge = Edge()
    connection = greet(edge, max_deliver=-1)
    bye = edge.bye(connection)
    assert (bye.code, bye.reason) == ("durable", "max_deliver is -1")
    assert edge.to_peers() == [], "nobody else hears of it"


def test_a_session_is_not_begun_where_it_would_have_to_leave_at_once() -> None:
    edge = Edge()
    connection = greet(edge)
    assert (COORDINATOR_PEER, FindHome("lab", connection)) in edge.to_peers()
    edge.feed(Received(COORDINATOR_PEER, MoveClients(["elsewhere:1"], 1)))
    live_here(edge, connection)
    bye = edge.bye(connection)
    assert (bye.code, bye.reason) == ("shutdown", "this connection point is about to leave")
    assert (COORDINATOR_PEER, DurableEnded("lab")) in edge.to_peers(), "it has no home yet, and may have another"
    assert edge.machine.gauges()["durable_sessions"] == 0


def with_a_frozen_session() -> Bench:
    before = Bench(others=True)
    connection = greet(before)
    live_here(before, connection)
    before.close(connection)
    session = before.machine.parts.resident_sessions.find("lab")
    assert session is not None
    session.residence.offer(OTHER, 1)
    session.residence.cut()
    moving.freeze(session)
    before.drain()
    before.sync()
    return before.again()


def test_a_login_asks_again_if_its_session_has_left_since_the_coordinator_answered() -> None:
    bench = with_a_frozen_session()
    connection, parts = greet(bench), bench.machine.parts
    parts.durable_sessions.end_moved(*parts.table.sessions.values())  # as when the receiver has taken it
    live_here(bench, connection)
    assert bench.machine.gauges()["durable_sessions"] == 0
    assert parts.table.connections[connection].pending_hello is not None


def test_a_frozen_session_takes_no_login_and_other_sessions_do() -> None:
    bench = with_a_frozen_session()
    live_here(bench, connection := greet(bench))
    assert bench.bye(connection).code == "unavailable"
    greet(bench, "another")
    assert [one.client_id for _, one in bench.to_peers() if isinstance(one, FindHome)][-1:] == ["another"]
    assert bench.login("not durable") not in bench.closed
    assert bench.machine.gauges()["durable_sessions"] == 1


def test_a_session_expires_when_its_client_has_been_away_for_the_whole_time() -> None:
    bench, connection = served()
    bench.close(connection)
    expires_ms = 1000 * Config().durable.expires_s
    bench.feed(Tick(START_MS + expires_ms))
    assert bench.machine.gauges()["durable_sessions"] == 1
    bench.feed(Tick(START_MS + expires_ms + 1000))
    assert bench.machine.gauges()["durable_sessions"] == 0
