"""Tests of publication runs whose acknowledgements wait for different appends to the matched output."""

from cluster.messages import CONNECTION_POINT, AppendOutput, Deliver, Delivered, NotStored, Peer, Stored
from tests.support.cluster.exit_point import PUBLISHER, result
from tests.unit.exit_point.output_support import ANN, Bench, stored


def test_a_failed_append_leaves_the_runs_of_another_append_waiting_for_the_disk():
    bench = Bench()
    bench.join(result([stored("p", count=2)], {0: {ANN: [1]}}))
    (earlier,) = bench.take(AppendOutput)
    bench.join(result([stored("q")], {0: {ANN: [1]}}, sequence=3))
    (failed,) = bench.take(AppendOutput)
    tokens = [token for deliver in bench.sent(Deliver) for *_, token in deliver.runs]
    bench.told(Peer(CONNECTION_POINT, 0), Delivered(tokens))
    bench.feed(NotStored(failed.number, 1, "overloaded: full"))
    assert bench.acknowledged() == [(PUBLISHER, 1, [(1, "overloaded: full")])]
    bench.asked.clear()
    bench.feed(Stored(earlier.number))
    assert bench.acknowledged() == [(PUBLISHER, 2, [])]
