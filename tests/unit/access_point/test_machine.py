"""The access point: batch stamping, subscription routing and message ordering."""

import random
import struct

import pytest

from cluster.access_point.machine import AccessPoint
from cluster.config import Config, Flow
from cluster.messages import (
    ACCESS_POINT,
    CONNECTION_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    MATCHER,
    Applied,
    ApplyChanges,
    Batch,
    Broadcast,
    Changed,
    ChangeSubscriptions,
    Deliver,
    Heartbeat,
    Instruction,
    LaneDown,
    LaneUp,
    Member,
    Peer,
    Publications,
    Received,
    RoundEnded,
    Run,
    Send,
    SubscriptionChange,
    Tick,
)
from cluster.view import View, first_view
from cluster.wire.columns import UINT32, cut, pack, unpack
from tests.support.cluster.views import exit_point_of, grid_view, prepare
from tests.support.inputs.publications import publications

EDGE = Peer(CONNECTION_POINT, 0)
OTHER_EDGE = Peer(CONNECTION_POINT, 3)


def view_with(matchers: int = 3, exit_points: int = 2) -> View:
    members = [Member(CONNECTION_POINT, 0, 1, "host", 1), Member(ACCESS_POINT, 4, 1, "host", 1)]
    members += [Member(MATCHER, 2 * slot + 1, 1, "host", 1) for slot in range(matchers)]
    members += [Member(EXIT_POINT, slot, 1, "host", 1) for slot in range(exit_points)]
    return first_view(members)


def access_point(view: View, batch_publications: int = 100) -> AccessPoint:
    machine = AccessPoint(4, 1, Config(flow=Flow(batch_publications=batch_publications)))
    assert machine.handle(Received(COORDINATOR_PEER, view.install())) == []
    return machine


def batch_of(instructions: list[Instruction]) -> Batch:
    (broadcast,) = instructions
    assert isinstance(broadcast, Broadcast)
    assert isinstance(broadcast.message, Batch)
    return broadcast.message


def test_a_batch_is_stamped_and_goes_to_every_matcher() -> None:
    view = view_with()
    machine = access_point(view)
    assert machine.handle(Received(EDGE, publications(("a", 5, 2), ("b", 1, 1)))) == []
    (broadcast,) = machine.handle(RoundEnded())
    assert isinstance(broadcast, Broadcast)
    assert broadcast.peers == (Peer(MATCHER, 1), Peer(MATCHER, 3), Peer(MATCHER, 5))
    batch = broadcast.message
    assert isinstance(batch, Batch)
    assert (batch.epoch, batch.expect, batch.sequence) == (1, [1, 3, 5], 1)
    assert batch.runs == [Run("a", 1, 7 << 32, 5, 2, 99), Run("b", 1, 7 << 32, 1, 1, 99)]
    assert batch.exit_points == [exit_point_of((0, 1), "a"), exit_point_of((0, 1), "b")]
    assert (batch.lengths, batch.payload) == (struct.pack("<3I", 1, 1, 1), b"ppp")


def test_nothing_to_send_sends_nothing() -> None:
    machine = access_point(view_with())
    for event in (RoundEnded(), Tick(5), LaneUp(EDGE), LaneDown(EDGE), RoundEnded()):
        assert machine.handle(event) == []


def test_what_gathered_goes_out_as_one_batch_in_order_of_arrival() -> None:
    machine = access_point(view_with())
    machine.handle(Received(EDGE, publications(("a", 1, 2))))
    machine.handle(Received(OTHER_EDGE, publications(("b", 1, 1))))
    machine.handle(Received(EDGE, publications(("a", 3, 1))))
    batch = batch_of(machine.handle(RoundEnded()))
    assert [(run.publisher, run.first_sequence) for run in batch.runs] == [("a", 1), ("b", 1), ("a", 3)]
    assert len(batch.payload) == 4


def test_a_full_batch_does_not_wait_for_the_end_of_the_round() -> None:
    machine = access_point(view_with(), batch_publications=4)
    assert machine.handle(Received(EDGE, publications(("a", 1, 3)))) == []
    batch = batch_of(machine.handle(Received(EDGE, publications(("b", 1, 2)))))
    assert sum(run.count for run in batch.runs) == 5
    assert machine.handle(RoundEnded()) == []


@pytest.mark.parametrize("copies", [1, 2, 3])
def test_a_large_message_is_cut_into_batches(copies: int) -> None:
    machine = access_point(grid_view([[slot] for slot in range(copies)], access_points=(4, 5)), batch_publications=4)
    message = publications(*[("a", first, 2) for first in range(1, 21, 2)])
    batches = [one.message for one in machine.handle(Received(EDGE, message))]
    assert [(one.sequence, len(one.lengths) // 4) for one in batches] == [(first, 4) for first in range(1, 21, 4)]
    assert b"".join(one.payload for one in batches) == message.payload


@pytest.mark.parametrize("seed", range(10))
def test_sequences_are_dense(seed: int) -> None:
    """Sequences have no gaps: per access point over all publications, and per exit point over its own."""
    rng = random.Random(seed)
    machine = access_point(view_with(exit_points=3))
    names = [f"publisher-{number}" for number in range(8)]
    expected = 1
    by_exit_point = dict.fromkeys(range(3), 1)
    for _ in range(60):
        for _ in range(rng.randint(1, 4)):
            runs = [(rng.choice(names), 1, rng.randint(1, 5)) for _ in range(rng.randint(1, 3))]
            machine.handle(Received(EDGE, publications(*runs)))
        batch = batch_of(machine.handle(RoundEnded()))
        assert batch.sequence == expected
        for run, exit_point, sequence in zip(batch.runs, batch.exit_points, batch.exit_sequences, strict=True):
            assert sequence == by_exit_point[exit_point]
            by_exit_point[exit_point] += run.count
            expected += run.count
    assert machine.gauges()["publications"] == expected - 1
    assert machine.gauges()["batches"] == 60


def test_a_publisher_keeps_to_one_exit_point_whichever_way_it_comes() -> None:
    view = view_with(exit_points=3)
    machines = [access_point(view), access_point(view)]
    for number in range(30):
        message = publications((f"publisher-{number}", 1, 1))
        chosen = set()
        for machine in machines:
            machine.handle(Received(EDGE, message))
            chosen |= set(batch_of(machine.handle(RoundEnded())).exit_points)
        assert len(chosen) == 1


def test_a_change_goes_to_the_owner_alone() -> None:
    view = view_with()
    machine = access_point(view)
    for subscription in range(0, 1 << 30, 1 << 25):
        change = SubscriptionChange(3, subscription, b"filter")
        out = machine.handle(Received(OTHER_EDGE, ChangeSubscriptions([change])))
        assert out == [Send(Peer(MATCHER, view.holders(subscription)[0]), ApplyChanges(1, 3, [change]))]


def test_many_changes_are_split_by_owner_and_keep_their_order() -> None:
    view = view_with()
    machine = access_point(view)
    changes = [SubscriptionChange(number, number % 40, None) for number in range(100)]
    out = machine.handle(Received(EDGE, ChangeSubscriptions(changes)))
    assert len(out) == 3
    seen = []
    for instruction in out:
        assert isinstance(instruction, Send)
        message = instruction.message
        assert isinstance(message, ApplyChanges)
        numbers = [change.change for change in message.changes]
        assert numbers == sorted(numbers)
        assert all(view.holders(change.subscription)[0] == instruction.peer.slot for change in message.changes)
        seen += numbers
    assert sorted(seen) == list(range(100))
    assert machine.gauges()["changes"] == 100


def test_a_change_does_not_overtake_what_was_gathered() -> None:
    view = view_with()
    machine = access_point(view)
    machine.handle(Received(EDGE, publications(("a", 1, 1))))
    out = machine.handle(Received(EDGE, ChangeSubscriptions([SubscriptionChange(1, 1, None)])))
    assert [type(one) for one in out] == [Broadcast, Send]
    machine.handle(Received(EDGE, publications(("a", 2, 1))))
    assert batch_of(machine.handle(RoundEnded())).sequence == 2


def test_answers_go_back_to_the_connection_point_that_asked() -> None:
    view = view_with()
    machine = access_point(view)
    one, another = [number for number in range(50) if view.holders(number)[0] == 1][:2]
    changes = [SubscriptionChange(7, one, None), SubscriptionChange(8, another, None)]
    machine.handle(Received(OTHER_EDGE, ChangeSubscriptions(changes)))
    assert machine.handle(Received(Peer(MATCHER, 1), Applied(3, [7]))) == [Send(OTHER_EDGE, Changed([7], 1))]
    assert machine.handle(Received(Peer(MATCHER, 1), Applied(3, [8]))) == [Send(OTHER_EDGE, Changed([8], 1))]
    assert machine.handle(Received(Peer(MATCHER, 1), Applied(3, [7, 8]))) == [], "nobody asked"


def test_it_holds_nothing_when_a_round_is_over() -> None:
    machine = access_point(view_with())
    for number in range(1, 200):
        machine.handle(Received(EDGE, publications(("a", number, 1))))
        machine.handle(RoundEnded())
    assert machine._gathered == []
    assert machine._gathered_count == 0


def test_what_it_does_not_expect_is_a_broken_invariant() -> None:
    machine = access_point(view_with())
    with pytest.raises(AssertionError, match="access_point 4 got Heartbeat from matcher 1"):
        machine.handle(Received(Peer(MATCHER, 1), Heartbeat({})))
    with pytest.raises(AssertionError, match="got Deliver"):
        machine.handle(Received(EDGE, Deliver([], *[b""] * 9)))
    fresh = AccessPoint(0, 1, Config())
    fresh.handle(Received(EDGE, publications(("a", 1, 1))))
    with pytest.raises(AssertionError, match="before a view"):
        fresh.handle(RoundEnded())


def test_each_batch_goes_to_the_copy_that_has_had_the_fewest_publications() -> None:
    machine = access_point(grid_view([[0, 1], [2, 3]], access_points=(4,)))
    chosen = []
    for count in (5, 2, 2, 2, 1):
        machine.handle(Received(EDGE, publications(("a", 1, count))))
        (broadcast,) = machine.handle(RoundEnded())
        assert [peer.slot for peer in broadcast.peers] == broadcast.message.expect
        chosen.append((broadcast.message.copy, broadcast.message.expect))
    assert chosen == [(0, [0, 1]), (1, [2, 3]), (1, [2, 3]), (1, [2, 3]), (0, [0, 1])]


def test_a_large_message_of_one_publisher_is_spread_over_the_copies() -> None:
    machine = access_point(grid_view([[0], [1], [2]], access_points=(4,)), batch_publications=3)
    runs = publications(("a", 1, 2), ("a", 3, 2), ("a", 5, 3), ("a", 8, 1)).runs
    message = Publications(runs, struct.pack("<8I", 1, 2, 1, 1, 3, 1, 1, 2), b"abbcdeeefghh")
    out = [*machine.handle(Received(EDGE, message)), *machine.handle(RoundEnded())]
    batches = [one.message for one in out]
    assert [(one.expect, one.runs, one.exit_sequences, one.payload) for one in batches] == [
        ([0], runs[:2], [1, 3], b"abbcd"),
        ([1], runs[2:3], [5], b"eeefg"),
        ([2], runs[3:], [8], b"hh"),
    ]
    assert b"".join(one.lengths for one in batches) == message.lengths


@pytest.mark.parametrize("prepared", [False, True])
def test_with_another_access_point_each_client_keeps_to_one_copy(prepared: bool) -> None:
    grid = [[0], [1], [2], [3]]
    two = grid_view(grid, 2, access_points=(4, 5))
    machine = access_point(grid_view(grid, access_points=(4,)) if prepared else two)
    if prepared:
        machine.handle(Received(COORDINATOR_PEER, prepare(two)))
    got: dict[int, list[tuple[int, int]]] = {client: [] for client in range(0, 16, 2)}
    for first in (1, 3):
        runs = [Run(f"p{client}", 1, client, first + at, 1, 99) for at in (0, 1) for client in got]
        payload = b"".join(bytes([run.client]) * run.first_sequence for run in runs)
        machine.handle(Received(EDGE, Publications(runs, pack(UINT32, [run.first_sequence for run in runs]), payload)))
        for one in machine.handle(RoundEnded()):
            batch = one.message
            for run, own in zip(batch.runs, cut(batch.payload, unpack(UINT32, batch.lengths)), strict=True):
                assert own == bytes([run.client]) * run.first_sequence
                got[run.client].append((run.first_sequence, batch.copy))
    assert all(seen == [(sequence, seen[0][1]) for sequence in (1, 2, 3, 4)] for seen in got.values())
    assert len({seen[0][1] for seen in got.values()}) > 1


def test_a_change_is_confirmed_when_every_copy_has_it() -> None:
    machine = access_point(grid_view([[0], [1]], access_points=(4,)))
    change = SubscriptionChange(7, 5, b"form")
    out = machine.handle(Received(EDGE, ChangeSubscriptions([change])))
    assert out == [Send(Peer(MATCHER, slot), ApplyChanges(1, 0, [change])) for slot in (0, 1)]
    assert machine.handle(Received(Peer(MATCHER, 1), Applied(0, [7]))) == []
    assert machine.handle(Received(Peer(MATCHER, 0), Applied(0, [7]))) == [Send(EDGE, Changed([7], 1))]
