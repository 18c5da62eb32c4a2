"""Durable sessions: publishing, logins while the coordinator is down, and moves to a departing connection point."""

import pytest

from cluster.messages import (
    COORDINATOR_PEER,
    AboutHandover,
    DurableEnded,
    DurableHomes,
    FindHome,
    LaneUp,
    MoveClients,
    PrepareMove,
    Received,
    Serve,
)
from cluster.messages.handover import DurableOffer
from cluster.wire import frames
from tests.support.cluster.connection_point import publish
from tests.support.cluster.durable import greet, live_here
from tests.support.cluster.peer import from_peer, relayed
from tests.unit.connection_point.retained.retained_disk_support import OTHER, Bench


def connect(bench: Bench, *, known: bool = True, client_id: str = "lab") -> int:
    """Connect a client whose durable session is hosted here, or is created here; return the connection."""
    connection = greet(bench, client_id)
    if not known:
        live_here(bench, connection, client_id)
    bench.drain()
    bench.sync()
    assert isinstance(bench.heard(connection)[0], frames.Welcome)
    bench.to_peers()
    return connection


# Its client publishes ----------------------------------------------------------------------------------------------


def publishing_key(bench: Bench) -> int:
    """Return the key under which the session's present connection publishes."""
    session = next(one for one in bench.machine.parts.table.sessions.values() if one.durable is not None)
    return session.publications.key


@pytest.mark.parametrize("acknowledged", [0, 2, 3])
@pytest.mark.parametrize("crash", [False, True])
def test_each_connection_publishes_from_a_number_of_its_own(acknowledged: int, crash: bool) -> None:
    """A restarted program numbers from 1; a reconnecting one retransmits its unacknowledged publications."""
    bench = Bench()
    client = connect(bench, known=False)
    bench.say(client, publish(1, 3))
    bench.drain()
    former = publishing_key(bench)
    bench.acknowledge(former, acknowledged)
    for first in (1, acknowledged + 1, 7):
        bench.close(client)
        bench.drain()
        bench.sync()
        if crash:
            bench = bench.again()
        client = connect(bench)
        bench.say(client, publish(first, 3))
        bench.drain()
        assert client not in bench.closed, bench.heard(client)
        bench.acknowledge(former, 3)  # late, and of a connection that is gone
        bench.pass_ms(100)
        assert not [one for one in bench.heard(client) if isinstance(one, frames.Acknowledged)]
        former = publishing_key(bench)
        bench.acknowledge(former, first + 2)
        bench.pass_ms(100)
        (told,) = [one for one in bench.heard(client) if isinstance(one, frames.Acknowledged)]
        assert told.upto == first + 2
        assert bench.machine.gauges()["unacknowledged_bytes"] == 0
        assert len(bench.machine.parts.publication_intake._registered) == 1, "keys of former connections are kept"


# The coordinator is another one ------------------------------------------------------------------------------------


def test_a_new_coordinator_is_asked_again_where_the_sessions_live_of_those_who_wait() -> None:
    bench = Bench()
    connect(bench, known=False, client_id="here")
    waiting = {name: greet(bench, name) for name in ("one", "two")}
    gone = greet(bench, "gone")
    bench.close(gone)
    bench.to_peers()
    bench.feed(LaneUp(COORDINATOR_PEER))
    told = [message for _, message in bench.to_peers()]
    assert told[0] == DurableHomes(["here"], ["one", "two"]), "no session is to begin for who has gone"
    assert [one for one in told if isinstance(one, FindHome)] == [FindHome(*pair) for pair in waiting.items()]
    for name, connection in waiting.items():
        live_here(bench, connection, name)
        bench.sync()
        assert isinstance(bench.heard(connection)[0], frames.Welcome)


@pytest.mark.parametrize("late", [False, True])
def test_a_request_lost_with_the_coordinator_is_not_waited_for(late: bool) -> None:
    """Otherwise the coordinator would keep a session that never started assigned here forever."""
    bench = Bench()
    bench.close(greet(bench))
    bench.feed(LaneUp(COORDINATOR_PEER))
    if late:
        live_here(bench, 1)
        assert (COORDINATOR_PEER, DurableEnded("lab")) in bench.to_peers()
    waiting = greet(bench)
    bench.close(waiting)
    live_here(bench, waiting)
    assert (COORDINATOR_PEER, DurableEnded("lab")) in bench.to_peers()


def test_an_answer_of_each_coordinator_lets_a_client_in_once() -> None:
    bench = Bench()
    connection = greet(bench)
    bench.feed(LaneUp(COORDINATOR_PEER))
    live_here(bench, connection)
    live_here(bench, connection)
    bench.sync()
    assert [type(one) for one in bench.heard(connection)] == [frames.Welcome]
    assert bench.machine.gauges()["durable_sessions"] == 1


# From one that leaves to another that is to leave ------------------------------------------------------------------


def brought(bench: Bench, *, frozen: bool, handover: int = 1) -> list[str]:
    """Simulate the other connection point transferring a session here; return all the replies."""
    words = []
    content = PrepareMove(handover, "lab", frozen, DurableOffer(100, [(0, "a > 1", "block", b"")]))
    bench.feed(from_peer(bench.machine, OTHER, content))
    for _ in range(3):
        sent = bench.to_peers()
        words += [one.word for one in relayed(sent) if isinstance(one, AboutHandover)]
        bench.sent = sent
        bench.confirm_changes()
        bench.drain()
        bench.sync()
    return words


@pytest.mark.parametrize("leaves_first", [False, True])
@pytest.mark.parametrize(("frozen", "leaves", "word"), [
    (False, False, "held"),
    (False, True, "refused"),
    (True, False, "held"),
    (True, True, "held"),  # the source has frozen the session, so the migration cannot be undone
])  # fmt: skip
def test_a_session_is_refused_where_it_would_have_to_leave_unless_there_is_no_way_back(
    frozen: bool, leaves: bool, word: str, leaves_first: bool
) -> None:
    bench = Bench(others=True)
    bench.feed(Received(COORDINATOR_PEER, Serve(2)))
    leave = Received(COORDINATOR_PEER, MoveClients(["elsewhere:1"], 1))
    if frozen:  # a session is frozen only once its copy is stored
        brought(bench, frozen=False)
    if leaves and leaves_first:
        bench.feed(leave)
    if leaves and not leaves_first:
        assert brought(bench, frozen=frozen)[-1] == "held"
        bench.feed(leave)
        bench.pass_ms(100)
        bench.drain()
        assert [one.word for one in relayed(bench.to_peers())][-1:] in ([word], [] if frozen else [word])
    assert brought(bench, frozen=frozen)[-1] == word
