"""What a departing connection point waits for before it stops, and the state it keeps for departed clients."""

from itertools import permutations

import msgspec
import pytest

from cluster.config import Config, OutputSettings, Timing
from cluster.connection_point.machine import HOUSEKEEPING_MS
from cluster.connection_point.migration.client_departure import ANSWER_MS
from cluster.messages import (
    ACCESS_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    Commit,
    EpochEnd,
    LaneUp,
    MoveClients,
    NameClients,
    Peer,
    Received,
    Recover,
    Serve,
    Stored,
)
from cluster.wire import frames
from cluster.wire.columns import UINT64, pack
from cluster.wire.frames import INITIAL_VALID
from tests.support.cluster.connection_point import Edge, deliver, small_config
from tests.support.cluster.durable import greet, live_here
from tests.support.cluster.views import prepare, view
from tests.unit.connection_point.retained.retained_disk_support import Bench

COORDINATOR, AP0 = COORDINATOR_PEER, Peer(ACCESS_POINT, 0)


def ends(edge: Edge, exit_point: int, epoch: int) -> None:
    edge.feed(Received(Peer(EXIT_POINT, exit_point), EpochEnd(epoch)))
    edge.drain()


def moved(exit_points: tuple[int, ...]) -> tuple[Edge, int]:
    """Return a departing connection point, and a client that has already resubscribed elsewhere."""
    edge = Edge(small_config())
    edge.feed(Received(COORDINATOR, view(1, exit_points=exit_points).install()))
    client = edge.login()
    edge.subscribe(client, 1)
    edge.feed(Received(COORDINATOR, MoveClients(["host:1"], 1)))
    edge.say(client, frames.Moved())
    edge.heard(client)
    return edge, client


@pytest.mark.parametrize("order", [*permutations((0, 1, 4)), (2,)])
def test_a_client_that_has_moved_stays_until_the_last_exit_point_has_sent_everything(order: tuple[int, ...]) -> None:
    edge, client = moved(tuple(sorted(order)))
    edge.feed(Received(COORDINATOR, prepare(view(2, exit_points=order))))
    for place, slot in enumerate(order, 1):
        late = deliver((place, place, [(edge.session_number(client), [1])]))
        edge.feed(Received(Peer(EXIT_POINT, slot), late))
        edge.drain()
        (notify,) = edge.heard(client)
        assert isinstance(notify, frames.Notify), "it is still there for what is underway"
        ends(edge, slot, 2)
        if place < len(order):
            ends(edge, slot, 2)  # a duplicate counts once
            assert edge.heard(client) == []
    assert edge.bye(client).code == "moved"


@pytest.mark.parametrize("after", [(0,), (0, 2), (0, 1, 2)])
def test_a_barrier_waits_for_the_exit_points_of_the_old_view(after) -> None:
    edge, client = moved((0, 1))
    edge.feed(Received(COORDINATOR, prepare(view(2, exit_points=after))))
    edge.feed(Received(COORDINATOR, Commit(2)))
    ends(edge, 0, 2)
    assert edge.heard(client) == []
    ends(edge, 1, 2)
    assert edge.bye(client).code == "moved"


def test_the_words_of_two_epochs_do_not_add_up() -> None:
    edge, client = moved((0, 1))
    edge.feed(Received(COORDINATOR, prepare(view(2, exit_points=(0, 1)))))
    ends(edge, 0, 2)
    ends(edge, 1, 3)
    assert edge.heard(client) == []
    ends(edge, 0, 3)
    assert edge.bye(client).code == "moved"


def test_who_moves_during_a_view_change_waits_for_the_next_one() -> None:
    edge, early = moved((0, 1))
    edge.feed(Received(COORDINATOR, Serve(1)))
    late = edge.login("late")
    edge.feed(Received(COORDINATOR, MoveClients(["host:1"], 2)))
    edge.feed(Received(COORDINATOR, prepare(view(2, exit_points=(0, 1)))))
    edge.say(late, frames.Moved())
    edge.heard(late)
    ends(edge, 0, 2)
    ends(edge, 1, 2)
    assert edge.bye(early).code == "moved"
    assert edge.heard(late) == []
    edge.feed(Received(COORDINATOR, prepare(view(3, exit_points=(0, 1)))))
    ends(edge, 0, 3)
    assert edge.heard(late) == []
    ends(edge, 1, 3)
    assert edge.bye(late).code == "moved"


def test_a_recovery_ends_what_was_waited_for() -> None:
    edge, client = moved((0, 1))
    edge.feed(Received(COORDINATOR, prepare(view(2, exit_points=(0, 1)))))
    ends(edge, 0, 2)
    after = view(3, exit_points=(0, 1))
    edge.feed(Received(COORDINATOR, Recover(3, list(after.members), after.owners, [])))
    ends(edge, 1, 2)
    ends(edge, 0, 2)
    assert edge.heard(client) == []


def test_a_marker_from_before_a_recovery_does_not_end_a_later_view_change() -> None:
    edge, client = moved((0,))
    edge.feed(Received(COORDINATOR, Recover(3, list(view(3).members), view(3).owners, [])))
    edge.feed(Received(COORDINATOR, prepare(view(4))))
    ends(edge, 0, 2)
    assert edge.heard(client) == []
    ends(edge, 0, 4)
    assert edge.bye(client).code == "moved"


# What is kept ------------------------------------------------------------------------------------------------------


def test_exit_points_know_a_client_by_name_as_long_as_it_is_there() -> None:
    edge = Edge(msgspec.structs.replace(small_config(), output=OutputSettings(path="output")))
    exit_point = Peer(EXIT_POINT, 0)
    edge.feed(LaneUp(exit_point))
    clients = {name: edge.login(name) for name in ("one", "two", "silent")}
    keys = {name: edge.key(client) for name, client in clients.items()}
    for name in ("one", "two"):
        edge.say(clients[name], frames.Subscribe(0, 0, "a > 1", "block"))
    edge.drain()
    (named,) = [message for peer, message in edge.to_peers() if peer == exit_point]
    assert named == NameClients([(keys["one"], "one"), (keys["two"], "two")], [])
    edge.say(clients["one"], frames.Goodbye())
    edge.close(clients["silent"])
    edge.drain()
    assert (exit_point, NameClients([], [keys["one"]])) in edge.to_peers()
    edge.feed(LaneUp(exit_point))
    assert edge.to_peers() == [(exit_point, NameClients([(keys["two"], "two")], []))], "a new one hears of who is there"


def durable_client(bench: Bench, *, known: bool = False) -> int:
    """Connect a client whose durable session is hosted here. `known` means that the session already exists."""
    client = greet(bench)
    if not known:
        live_here(bench, client)
    bench.drain()
    bench.sync()
    assert isinstance(bench.heard(client)[0], frames.Welcome)
    return client


def subscribe_to_valid(bench: Bench, client: int) -> None:
    """Subscribe with initial delivery of valid publications, and complete that delivery."""
    bench.say(client, frames.Subscribe(0, 0, "a > 0", "block", INITIAL_VALID))
    bench.confirm_changes()
    for _ in range(4):
        bench.drain()
        bench.sync()
    kinds = [type(one) for one in bench.heard(client)]
    assert kinds in ([frames.Done, frames.Notify], [frames.Done, frames.NotifyValid])


def given_retained(*, durable: bool) -> tuple[Bench, int]:
    """Return a connection point, and a subscriber that has received the valid publications of `publisher`."""
    bench = Bench()
    publisher = bench.login("publisher")
    bench.publish(publisher, 1, 2)
    bench.drain()
    bench.acknowledge(bench.key(publisher), 2)
    bench.drain()
    bench.sync()
    client = durable_client(bench) if durable else bench.login()
    subscribe_to_valid(bench, client)
    return bench, client


@pytest.mark.parametrize("durable", [False, True])
def test_a_message_delivered_as_retained_is_not_repeated_when_its_publisher_resends_it(durable: bool) -> None:
    """For example, the publisher missed the acknowledgement, and the exit points lost their state in a recovery."""
    bench, client = given_retained(durable=durable)
    number = bench.session_number(client)
    bench.deliver(*[(sequence, sequence, [(number, [0])]) for sequence in (1, 2, 3)])
    bench.drain()
    bench.sync()
    (notify,) = bench.heard(client)
    assert isinstance(notify, frames.Notify)
    assert notify.sequence == pack(UINT64, [3])


def test_a_message_delivered_as_retained_is_not_repeated_by_the_next_incarnation() -> None:
    bench, _ = given_retained(durable=True)
    after = bench.again()
    client = durable_client(after, known=True)
    number = after.session_number(client)
    after.deliver(*[(sequence, sequence, [(number, [0])]) for sequence in (1, 2, 3)])
    after.drain()
    after.sync()
    assert [one.sequence for one in after.heard(client) if isinstance(one, frames.Notify)] == [pack(UINT64, [3])]


@pytest.mark.parametrize("durable", [False, True])
def test_what_was_given_is_remembered_until_it_cannot_come_live_any_more(durable: bool) -> None:
    bench = Bench()
    publisher = bench.login("publisher")
    bench.publish(publisher, 1, 2)  # in flight while the subscription is opened
    bench.drain()
    bench.sync()
    client = durable_client(bench) if durable else bench.login()
    subscribe_to_valid(bench, client)
    number = bench.session_number(client)
    session = bench.machine.parts.table.sessions[number]
    bench.pass_ms(HOUSEKEEPING_MS)
    assert list(session.subscriptions.initials) == [0], "both may still come"
    bench.deliver((1, 1, [(number, [0])]))
    bench.pass_ms(HOUSEKEEPING_MS)
    assert list(session.subscriptions.initials) == [0], "the second may still come"
    bench.deliver((2, 2, [(number, [0])]))
    bench.drain()
    bench.sync()
    assert bench.heard(client) == [], "it was given both"
    bench.pass_ms(HOUSEKEEPING_MS)
    assert session.subscriptions.initials == {}, "the client is still there, and what it was given does not come again"


def test_a_durable_session_that_ends_has_no_name_any_more() -> None:
    bench = Bench()
    bench.machine.parts.client_names._wanted = True
    client = durable_client(bench)
    bench.say(client, frames.Subscribe(0, 0, "a > 1", "block"))
    bench.confirm_changes()
    bench.close(client)
    again = durable_client(bench, known=True)
    assert list(bench.machine.parts.client_names._names.values()) == ["lab"], (
        "it is owed notifications while it is away"
    )
    bench.say(again, frames.Goodbye(end_session=True))
    bench.drain()
    bench.feed(Stored(bench.machine.parts.journal.present - 1))
    assert bench.machine.parts.client_names._names == {}


def test_a_receiver_may_have_copies_for_as_long_as_a_client_takes_to_move() -> None:
    edge = Edge(Config(timing=Timing(client_heartbeat_ms=10 * ANSWER_MS)))
    edge.subscribe(client := edge.login(), 1)
    edge.feed(Received(COORDINATOR, MoveClients(["host:1"], 1)))
    departure = edge.machine.parts.client_departure
    edge.pass_ms(2 * ANSWER_MS)
    assert departure.may_have_copies()
    edge.close(client)
    edge.pass_ms(2 * ANSWER_MS)
    assert not departure.may_have_copies()
