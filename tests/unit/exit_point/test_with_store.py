"""With a store, nothing may depend on a row of the matched output until the row is committed."""

import pytest

from cluster.exit_point.marks import WrittenMarks
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    AppendOutput,
    Deliver,
    Delivered,
    EpochEnd,
    OutputMarks,
    OutputState,
    Peer,
    Rebuild,
    Rebuilt,
    Recover,
    Send,
    Stored,
)
from tests.support.cluster.exit_point import PUBLISHER, result, run
from tests.support.cluster.views import prepare, view
from tests.unit.exit_point import changes_support as changes
from tests.unit.exit_point.output_support import ANN, STORE_CONFIG, VIEW, Bench


def test_an_ordinary_acknowledgement_waits_for_the_commit():
    bench = Bench(STORE_CONFIG)
    bench.join(result([run()], {0: {ANN: [1]}}))
    (append,) = bench.take(AppendOutput)
    (delivery,) = bench.sent(Deliver)
    bench.told(Peer(CONNECTION_POINT, 0), Delivered([token for *_, token in delivery.runs]))
    assert append.sync
    assert bench.acknowledged() == []
    bench.feed(Stored(append.number))
    assert bench.acknowledged() == [(PUBLISHER, 1, [])]


@pytest.mark.parametrize("cause", ["space", "view change"])
def test_a_full_backlog_withholds_acknowledgements(cause):
    bench, full = Bench(STORE_CONFIG), OutputState(0, 0, 0, 1, True, 0, True)
    bench.feed(full)
    bench.join(result([run()], {0: {ANN: [1]}}))
    (append,) = bench.take(AppendOutput)
    (delivery,) = bench.sent(Deliver)
    bench.told(Peer(CONNECTION_POINT, 0), Delivered([token for *_, token in delivery.runs]))
    bench.feed(Stored(append.number))
    assert bench.acknowledged() == []
    if cause == "space":
        bench.feed(full._replace(full=False))
    else:
        bench.told(COORDINATOR_PEER, prepare(view(VIEW.epoch + 1)))
    assert bench.acknowledged() == [(PUBLISHER, 1, [])]


MORE_HOMES = changes.EXIT_POINTS[0], view(2, connection_points=(0, 1), access_points=(0, 1), exit_points=(0, 1))


@pytest.mark.parametrize("views", [changes.EXIT_POINTS, MORE_HOMES])
def test_publishers_are_handed_over_only_after_their_rows_are_committed(views):
    bench = changes.Bench(views, slot=1, config=STORE_CONFIG)
    (append,) = bench.join(1, 0, 1, run(changes.moving(1, 2)))
    assert bench.end(1) + bench.end(0, 2) == []
    assert Send(Peer(CONNECTION_POINT, 0), EpochEnd(2)) in bench.machine.handle(Stored(append.number))


def test_marks_that_were_read_for_an_earlier_recovery_do_not_end_a_later_one():
    bench = Bench(STORE_CONFIG)
    for epoch in (2, 3):
        bench.told(COORDINATOR_PEER, Recover(epoch, list(VIEW.members), VIEW.owners, []))
        bench.told(COORDINATOR_PEER, Rebuild(epoch, []))
    bench.feed(OutputMarks(WrittenMarks(), 2))
    assert bench.sent(Rebuilt) == []
    bench.feed(OutputMarks(WrittenMarks(), 3))
    assert bench.sent(Rebuilt) == [Rebuilt(3)]
