"""Persistence of valid publications: what waits for the disk write, and what a restart restores."""

import math

import pytest

from cluster.config import Config, Layers
from cluster.connection_point.journal import (
    Recovered,
    RemoveRetained,
    RemoveWithdrawal,
    SaveRetained,
    SaveWithdrawal,
)
from cluster.connection_point.retained import store
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    Acknowledge,
    Emptied,
    FindRetained,
    MoveClients,
    Peer,
    Received,
    RetainedPublication,
    TakenRetained,
    TakeRetained,
    WithdrawnRetained,
    WithdrawRetained,
)
from cluster.testing import LocalCluster
from cluster.wire import frames
from cluster.wire.frames import UNTIL_UNPUBLISHED
from cluster.wire.retention import removal_notice
from tests.support.cluster.connection_point import NOW_US, packed, publish
from tests.support.cluster.contents import unsynced_writes
from tests.support.cluster.durable import QUICK
from tests.support.cluster.faults import (
    crash,
    is_serving,
)
from tests.support.cluster.views import view
from tests.support.conversation import simulated
from tests.support.waiting import until
from tests.unit.connection_point.retained.retained_disk_support import MINUTE_MS, Bench
from tests.unit.connection_point.retained.support import gauge, rest, take
from tests.unit.connection_point.support import recover, resume


def test_a_retained_message_is_acknowledged_when_it_is_on_disk() -> None:
    bench = Bench()
    client = bench.login()
    bench.publish(client, 1, 2)
    bench.drain()
    assert [one.settled for one in unsynced_writes(bench.disk)] == [False, False]
    bench.sync()
    bench.acknowledge(bench.key(client), 2)
    bench.drain()
    one, two = unsynced_writes(bench.disk)
    assert one == SaveRetained("lab", 5, 1, NOW_US, NOW_US + 1000 * MINUTE_MS, True, packed({"a": 1})[1])
    assert isinstance(two, SaveRetained)
    assert bench.heard(client) == []
    bench.sync()
    (acknowledged,) = bench.heard(client)
    assert isinstance(acknowledged, frames.Acknowledged)
    assert acknowledged.upto == 2


def test_what_became_of_publications_is_entered_in_order_when_their_publisher_has_gone() -> None:
    """The second acknowledgement needs no disk write, but still queues behind the first."""
    bench = Bench()
    client = bench.login()
    key = bench.key(client)
    bench.publish(client, 1, 6)
    bench.drain()
    answer = Peer(EXIT_POINT, 0)
    bench.feed(Received(answer, Acknowledge([(key, 4, [])], [(3, 0, 1)], bench.since)))
    bench.drain()
    bench.close(client)
    bench.feed(Received(answer, Acknowledge([(key, 6, [])], [(0, 0, 2)], bench.since)))
    bench.drain()
    bench.sync()
    gauges = bench.machine.gauges()
    outcomes = ("outcome_matched", "outcome_unmatched", "outcome_rejected", "outcome_repeated", "abandoned")
    assert [gauges[name] for name in outcomes] == [3, 0, 0, 3, 0]


def test_a_publisher_that_retains_nothing_does_not_wait_for_the_disk() -> None:
    bench = Bench()
    client = bench.login()
    bench.say(client, publish(1))
    bench.drain()
    bench.acknowledge(bench.key(client), 1)
    assert [type(one).__name__ for one in bench.heard(client)] == ["Acknowledged"]
    bench.drain()
    assert bench.disk.waiting == 0


def test_a_later_acknowledgement_waits_behind_an_earlier_one() -> None:
    bench = Bench()
    client = bench.login()
    bench.publish(client, 1, 2, for_ms=1_000)
    bench.say(client, publish(3))
    bench.drain()
    bench.acknowledge(bench.key(client), 2, [(2, "refused")])
    bench.drain()
    bench.pass_ms(1_000)  # from here nothing of these is kept
    bench.acknowledge(bench.key(client), 3)
    assert bench.heard(client) == []
    bench.sync()
    assert [(one.upto, one.rejected) for one in bench.heard(client) if isinstance(one, frames.Acknowledged)] == [
        (2, [(2, "refused")]),
        (3, []),
    ]
    assert [one.sequence for one in bench.disk.read().retained] == [1], "what was refused is not valid"


def test_a_resent_publication_is_acknowledged_only_when_its_copy_has_been_matched() -> None:
    bench = Bench()
    client = bench.login()
    bench.publish(client, 1)
    bench.drain()
    bench.acknowledge(bench.key(client), 1)
    bench.drain()
    recover(bench, view(2), (EXIT_POINT, 0))
    resume(bench)
    bench.sync()
    assert bench.heard(client) == []
    bench.acknowledge(bench.key(client), 1)
    bench.drain()
    bench.sync()
    assert [one.upto for one in bench.heard(client) if isinstance(one, frames.Acknowledged)] == [1]


def test_a_departed_publisher_is_not_acknowledged() -> None:
    bench = Bench()
    client = bench.login()
    bench.publish(client, 1)
    bench.drain()
    bench.acknowledge(bench.key(client), 1)
    bench.drain()
    bench.close(client)
    bench.sync()
    assert bench.heard(client) == []
    assert len(bench.disk.read().retained) == 1


def kept(bench: Bench, *for_ms: int) -> int:
    """Retain and persist one publication for each time to live in `for_ms`; return the client's connection."""
    client = bench.login()
    for sequence, one in enumerate(for_ms, 1):
        bench.publish(client, sequence, for_ms=one)
    bench.drain()
    bench.acknowledge(bench.key(client), len(for_ms))
    bench.drain()
    bench.sync()
    bench.heard(client)
    return client


def test_the_next_incarnation_retains_messages_for_their_remaining_time() -> None:
    bench = Bench(others=True)
    kept(bench, MINUTE_MS, 1_000, UNTIL_UNPUBLISHED)
    after = bench.again(NOW_US + 10_000_000)
    assert [(one.sequence, one.left_ms, one.until_us, one.settled) for one in after.valid()] == [
        (1, 50_000, NOW_US + 1000 * MINUTE_MS, True),
        (3, None, None, True),
    ]
    assert after.machine.gauges()["valid_restored"] == 2
    after.sync()
    assert [one.sequence for one in after.disk.read().retained] == [1, 3]
    after.pass_ms(50_000)
    after.drain()
    after.sync()
    assert [one.sequence for one in after.disk.read().retained] == [3]
    assert [one.sequence for one in after.again().valid()] == [3]


def test_a_query_with_an_invalid_filter_is_a_broken_invariant() -> None:
    bench = Bench(others=True)
    kept(bench, MINUTE_MS)
    with pytest.raises(AssertionError, match="connection point 1 asks with not a normal form: "):
        bench.ask(FindRetained(7, None, b"\xc1"))
    assert [one.sequence for one in bench.valid()] == [1], "nothing is left of that question"


def test_a_clock_that_was_set_back_extends_no_time_to_live() -> None:
    bench = Bench(others=True)
    kept(bench, MINUTE_MS)
    assert [one.left_ms for one in bench.again(NOW_US - 10**12).valid()] == [MINUTE_MS]


def test_a_withdrawal_is_acknowledged_when_it_is_on_disk_and_outlives_the_incarnation() -> None:
    bench = Bench()
    client = kept(bench, MINUTE_MS)
    bench.say(client, frames.Unpublish(7, 5, 1))
    bench.drain()
    assert set(unsynced_writes(bench.disk)) == {RemoveRetained("lab", 5, 1), SaveWithdrawal("lab", 5, 1)}
    assert bench.heard(client) == []
    bench.sync()
    assert bench.heard(client) == [frames.Done(7)]
    after = bench.again()
    assert after.machine.gauges()["valid_publications"] == 0
    client = after.login()
    after.publish(client, 1)
    assert after.machine.gauges()["valid_publications"] == 0, "a copy that was still on its way"


def test_a_withdrawal_of_what_nobody_has_waits_for_nothing() -> None:
    bench = Bench()
    client = bench.login()
    bench.say(client, frames.Unpublish(7, None, 1))
    bench.drain()
    assert bench.heard(client) == [frames.Done(7)]
    assert bench.disk.waiting == 0


def test_old_withdrawals_leave_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "WITHDRAWALS_REMEMBERED", 2)
    bench = Bench()
    client = bench.login()
    for sequence in (1, 2, 1, 3):
        bench.say(client, frames.Unpublish(sequence, 5, sequence))
    bench.drain()
    assert unsynced_writes(bench.disk)[-1] == RemoveWithdrawal("lab", 5, 2)
    bench.sync()
    assert bench.disk.read().withdrawals == [SaveWithdrawal("lab", 5, 1), SaveWithdrawal("lab", 5, 3)]


def test_other_connection_points_are_notified_when_it_is_on_disk() -> None:
    bench = Bench(others=True)
    kept(bench, MINUTE_MS)
    bench.told()
    bench.ask(WithdrawRetained(3, "lab", None, 1))
    assert bench.told() == []
    bench.sync()
    assert bench.told() == [WithdrawnRetained(3, [5], [removal_notice("", ("lab", 5, 1), packed({"a": 1})[1])])]
    handed = RetainedPublication("p", 2**64 - 1, 4, NOW_US, NOW_US + 10**9, 500, False, packed({"a": 1})[1])
    bench.ask(TakeRetained(4, [handed]))
    assert bench.told() == []
    bench.ask(TakeRetained(4, [handed]))  # asked again, as the answer is late
    bench.sync()
    assert bench.told() == [TakenRetained(4, True)] * 2
    after = bench.again(NOW_US + 10**9 - 400_000)
    assert [(one.publisher, one.instance, one.left_ms, one.settled) for one in after.valid()] == [
        ("p", 2**64 - 1, 400, False)
    ]


def test_who_leaves_has_nothing_on_disk_that_others_have() -> None:
    bench = Bench(others=True)
    client = kept(bench, MINUTE_MS, UNTIL_UNPUBLISHED)
    bench.say(client, frames.Goodbye())
    bench.drain()
    bench.feed(Received(COORDINATOR_PEER, MoveClients(["there"], 6)))
    (handed,) = bench.told()
    assert isinstance(handed, TakeRetained)
    assert [one.sequence for one in handed.publications] == [1, 2]
    bench.ask(TakenRetained(handed.query, True))
    assert not any(isinstance(message, Emptied) for _, message in bench.to_peers())
    bench.sync()
    assert bench.disk.read() == Recovered([], [], [], [])
    assert bench.to_peers()[-1] == (COORDINATOR_PEER, Emptied(6))


# Over a cluster ---------------------------------------------------------------------------------------------------


@simulated
async def test_a_crash_of_the_connection_point_loses_no_retained_message() -> None:
    home = Peer(CONNECTION_POINT, 0)
    layers = Layers(connection_points=2)
    async with (
        LocalCluster(config=Config(layers=layers)) as cluster,
        cluster.connect("sensor", connection_point=0, **QUICK) as sensor,
        cluster.connect("lab", connection_point=1) as lab,
    ):
        await sensor.publish_many([{"n": n} for n in range(50)], valid_for=600)
        notice = await sensor.publish({"n": 50}, valid_for=math.inf)
        await sensor.publish({"n": 51}, valid_for=math.inf)
        await sensor.unpublish(notice)
        for _ in range(2):
            crash(cluster, home)
            await until(lambda: is_serving(cluster, home))
            subscription = await lab.subscribe("n < 100", initial="valid")
            assert await rest(sensor, subscription) == [(n, True) for n in (*range(50), 51)]
            await subscription.close()
        assert gauge(cluster, "valid_publications") == 51
        await sensor.publish({"n": 52}, valid_for=600)
        assert await take(await lab.subscribe("n >= 50", initial="valid"), 2) == [(51, True), (52, True)]


@pytest.mark.parametrize("key", ["", "status"])
def test_a_publication_that_is_handed_back_after_an_aborted_departure_is_stored_again(key: str) -> None:
    bench = Bench(others=True)
    retained, entry_id = bench.machine.parts.retained, ("p", 1, 1)
    entry = store.RetainedEntry(NOW_US, None, None, True, b"\x81\xa1a\x01", key=key, version=len(key))
    retained.store.adopt(entry_id, entry)
    retained.handover.leave()
    bench.drain()
    (offer,) = bench.told()
    bench.ask(TakenRetained(offer.query, True))
    bench.sync()
    assert not bench.disk.read().retained
    retained.handover.stay()
    bench.ask(TakeRetained(7, offer.publications))
    assert bench.told() == []
    bench.sync()
    assert bench.told() == [TakenRetained(7, True)]
    assert entry_id in bench.again().machine.parts.retained.store
