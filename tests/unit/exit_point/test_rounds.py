"""Tests that tracking a round of device readings as one unit changes no delivery and no acknowledgement."""

import random
from functools import partial

import pytest
from msgspec.structs import replace

from cluster.exit_point.machine import READINGS_PER_RECEIVER
from cluster.exit_point.marks import WrittenMarks
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    MATCHER,
    Acknowledge,
    AppendOutput,
    Deliver,
    Delivered,
    NotStored,
    OutputMarks,
    OutputState,
    Peer,
    Received,
    Recover,
    RoundEnded,
    Run,
    Stored,
    Tick,
    client_key,
)
from cluster.wire.rounds import packed
from tests.support.cluster.exit_point import VIEW, Bench, result
from tests.support.cluster.views import prepare, view
from tests.unit.exit_point.output_support import STORE_CONFIG, written
from tests.unit.exit_point.output_support import Bench as OutputBench

HERE, THERE = client_key(0, 1), client_key(1, 1)


def reading(device, sequence=1):
    return Run(f"d{device}", device, client_key(device % 2, 100 + device), sequence, 1, 5, is_single_reading=True)


def acknowledged_devices(bench):
    return sorted((client & 0xFF) - 100 for client, _, _ in bench.acknowledged())


def test_a_confirmed_round_leaves_no_state_per_device():
    bench = Bench()
    bench.join(result(packed([reading(device) for device in range(6)]), {at: {HERE: [1]} for at in range(1, 6)}))
    assert acknowledged_devices(bench) == [0], "an unmatched reading waits for nobody"
    assert bench.machine.gauges()["unacknowledged_runs"] == 5
    bench.delivered(*(token for _, token in bench.tokens()))
    assert acknowledged_devices(bench) == [1, 2, 3, 4, 5]
    assert [(name, sequence) for _, _, name, sequence, _, _ in bench.handed()] == [(f"d{n}", 1) for n in range(1, 6)]
    assert bench.machine.gauges()["unacknowledged_runs"] == bench.machine.gauges()["publishers"] == 0


def test_a_view_change_splits_the_open_rounds():
    bench = Bench()
    bench.join(result([reading(0), reading(1)], {0: {HERE: [1]}, 1: {HERE: [1]}}))
    bench.feed(Received(COORDINATOR_PEER, prepare(view(epoch=2, exit_points=range(2)))))
    assert bench.machine.gauges()["publishers"] == 2, "the handover moves them"
    bench.join(result([reading(2), reading(3)], {0: {HERE: [1]}, 1: {HERE: [1]}}, sequence=3))
    assert bench.machine.gauges()["publishers"] == 4, "no round is opened during the handover"
    bench.delivered(*(token for _, token in bench.tokens()))
    assert acknowledged_devices(bench) == [0, 1, 2, 3]


def test_a_will_is_acknowledged_only_after_the_last_reading_of_its_device():
    """An acknowledged retained will raises the watermarks, so the reading would then be dropped as a duplicate."""
    bench = Bench()
    bench.join(result([reading(0), reading(2)], {0: {THERE: [1]}, 1: {THERE: [1]}}))
    will = replace(reading(0, 2), client=client_key(0, 107), is_single_reading=False)
    bench.join(result([will], sequence=3))
    assert acknowledged_devices(bench) == []
    bench.delivered(*(token for _, token in bench.tokens()), connection_point=1)
    assert acknowledged_devices(bench) == [0, 2, 7]


def test_a_recovery_discards_the_open_rounds():
    bench = Bench()
    bench.join(result([reading(0), reading(1)], {0: {HERE: [1]}, 1: {HERE: [1]}}))
    bench.feed(Received(COORDINATOR_PEER, Recover(2, list(VIEW.members), VIEW.owners, [])))
    bench.delivered(*(token for _, token in bench.tokens()))
    assert acknowledged_devices(bench) == []
    assert bench.machine.gauges()["unacknowledged_runs"] == 0


def feed_with_store(bench, writes, event):
    for one in bench.machine.handle(event):
        if isinstance(one, AppendOutput):
            assert one.sync
            writes.append(one.number)
        else:
            bench.sent.append((one.peer, one.message))


def history(seed, *, has_rounds, has_store):
    """Send random rounds and confirm random parts of them. Return what each step delivered and acknowledged."""
    rng, bench, steps = random.Random(seed), Bench(), []
    sent, acknowledged, owed = dict.fromkeys(range(12), 0), dict.fromkeys(range(12), 0), {0: [], 1: []}
    position, writes = 1, []
    if has_store:
        bench.machine = OutputBench(STORE_CONFIG).machine
        bench.machine.handle(Received(COORDINATOR_PEER, VIEW.install()))
        bench.feed = partial(feed_with_store, bench, writes)
    for _ in range(150):
        if rng.random() < 0.35:
            idle = [device for device in sent if sent[device] == acknowledged[device] or rng.random() < 0.03]
            runs = []
            for device in rng.sample(idle, min(len(idle), rng.randint(1, 5))):
                is_single_reading = has_rounds and sent[device] == acknowledged[device]
                sent[device] += 1
                runs.append(replace(reading(device, sent[device]), is_single_reading=is_single_reading))
            audiences = rng.choice([[[HERE]], [[HERE, THERE]], [[HERE], []], [[HERE], [THERE], [HERE, THERE]]])
            found = {at: dict.fromkeys(own, (1,)) for at in range(len(runs)) if (own := rng.choice(audiences))}
            rejected = [(at, "malformed") for at in range(len(runs)) if at not in found and rng.random() < 0.1]
            if has_store and seed % 2:  # with `output.all`
                found |= {at: {} for at in range(len(runs)) if at not in found and at not in dict(rejected)}
            if runs:
                bench.join(result(packed(runs), found, sequence=position, rejected=rejected))
                position += len(runs)
        elif writes and rng.random() < 0.4:
            bench.feed(Stored(writes.pop(0)))
        else:
            slot = rng.randrange(2)
            is_blocking = rng.random() < 0.2
            tokens = [token for token in owed[slot] if not is_blocking or rng.random() < 0.6]
            owed[slot] = [token for token in owed[slot] if token not in tokens]
            bench.delivered(*tokens, connection_point=slot)
        for slot, token in bench.tokens():
            owed[slot].append(token)
        bench.feed(RoundEnded())
        answers = [one for _, one in bench.sent if isinstance(one, Acknowledge)]
        entries = sorted(entry for one in answers for entry in zip(one.acknowledgements, one.outcomes, strict=True))
        for client, upto, _ in bench.acknowledged():
            acknowledged[(client & 0xFF) - 100] = upto
        differing = dict.fromkeys(("publishers", *["unacknowledged_runs"] * has_store), 0)
        steps.append((bench.handed(), entries, bench.machine.gauges() | differing))
    assert min(acknowledged.values()) > 3
    return steps


@pytest.mark.parametrize("has_store", [False, True])
@pytest.mark.parametrize("seed", range(10))
def test_each_reading_is_delivered_and_acknowledged_in_the_same_step_as_a_run_of_its_own(seed, has_store):
    assert history(seed, has_rounds=True, has_store=has_store) == history(seed, has_rounds=False, has_store=has_store)


def test_a_round_waits_for_the_store_without_state_per_device():
    bench = OutputBench(STORE_CONFIG)
    bench.join(result([reading(0), reading(2)], {0: {}, 1: {}}))
    (append,) = bench.take(AppendOutput)
    bench.feed(full := OutputState(0, 0, 0, 1, True, 0, True))
    bench.feed(Stored(append.number))
    assert acknowledged_devices(bench) == [], "the store's backlog is full"
    bench.feed(full._replace(full=False))
    assert (acknowledged_devices(bench), bench.machine.gauges()["publishers"]) == ([0, 2], 0)


def test_a_round_is_written_before_it_is_delivered_and_leaves_no_state_per_device():
    bench = OutputBench()
    bench.join(result([reading(0), reading(1), reading(2)], {0: {HERE: [1]}, 2: {HERE: [1]}}))
    assert [type(getattr(one, "message", one)) for one in bench.asked[1:]] == [AppendOutput, Deliver]
    (append,) = bench.take(AppendOutput)
    assert [row[:2] for row in written(append)] == [("d0", 1), ("d2", 1)]
    assert (append.matched.rows, bench.machine.gauges()["publishers"]) == (2, 0)

    bench.join(result([replace(reading(0, 2), is_single_reading=False)], {0: {HERE: [1]}}, sequence=4))
    marks = WrittenMarks()
    marks.take_all([append.matched, bench.take(AppendOutput)[0].matched])
    assert list(marks.unmatched) == [("d1", 1)], "the unconfirmed reading of d0 is delivered again after a crash"


def test_a_round_that_is_resent_after_a_crash_is_not_written_twice():
    bench = OutputBench()
    bench.feed(OutputMarks(WrittenMarks({("d1", 1): 1})))
    bench.join(result([reading(0), reading(1)], {0: {HERE: [1]}, 1: {HERE: [1]}}))
    assert [row[:2] for row in written(*bench.take(AppendOutput))] == [("d0", 1)]


def test_a_reading_with_a_home_is_not_acknowledged_while_its_row_waits_for_space():
    bench = OutputBench()
    bench.join(result([replace(reading(device), home=0) for device in (0, 2)], {0: {HERE: [1]}, 1: {HERE: [1]}}))
    (append,), (deliver,) = bench.take(AppendOutput), bench.sent(Deliver)
    bench.feed(NotStored(append.number, 1, "overloaded: full", (("d0", 0, 1),)))
    bench.told(Peer(CONNECTION_POINT, 0), Delivered([token for *_, token in deliver.runs]))
    assert acknowledged_devices(bench) == [2]
    bench.feed(Stored(append.number))
    assert acknowledged_devices(bench) == [0, 2]


def with_a_waiting_round():
    bench = Bench()
    bench.join(result([reading(0), reading(1)], {0: {HERE: [1]}, 1: {THERE: [1]}}))
    bench.feed(Received(Peer(CONNECTION_POINT, 1), Delivered([], is_saturated=True)))
    bench.join(result([reading(2)], {0: {THERE: [1]}}, sequence=3))
    assert len(bench.handed()) == 3, "a lone reading does not wait"
    bench.join(result([reading(3), reading(4)], {0: {HERE: [1]}, 1: {THERE: [1]}}, sequence=4))
    assert bench.handed() == []
    return bench


@pytest.mark.parametrize(
    "event",
    [
        Tick(1000),
        Received(Peer(CONNECTION_POINT, 1), Delivered([])),
        Received(COORDINATOR_PEER, prepare(view(epoch=2, exit_points=range(2)))),
        Received(Peer(MATCHER, 0), result([reading(5 + n) for n in range(READINGS_PER_RECEIVER)], sequence=6)),
    ],
    ids=["tick", "end of saturation", "view change", "enough readings"],
)
def test_a_round_for_a_saturated_receiver_waits_until(event):
    bench = with_a_waiting_round()
    bench.feed(event)
    assert [name for _, _, name, *_ in bench.handed()] == ["d3", "d4"]


def test_another_publication_neither_waits_nor_overtakes_nor_splits_a_waiting_round():
    bench = with_a_waiting_round()
    bench.join(result([replace(reading(9), is_single_reading=False)], {0: {THERE: [1]}}, sequence=6))
    assert [name for _, _, name, *_ in bench.handed()] == ["d3", "d4", "d9"]
    assert bench.machine.gauges()["publishers"] == 1


@pytest.mark.parametrize("is_reading", [False, True])
def test_the_end_of_saturation_lets_no_batch_overtake_a_waiting_one(is_reading):
    bench = Bench()
    for sequence in (1, 2):
        bench.feed(Received(Peer(CONNECTION_POINT, 0), Delivered([], is_saturated=sequence == 1)))
        run = replace(reading(0, sequence), is_single_reading=is_reading)
        bench.join(result([run], {0: {HERE: [1]}}, sequence=sequence))
    assert [sequence for _, _, _, sequence, *_ in bench.handed()] == [1, 2]
