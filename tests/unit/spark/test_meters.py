"""The benchmarks' log of electricity meters."""

from itertools import pairwise
from pathlib import Path

import pyarrow as pa

from bench.spark import meters
from cluster.output.reader import open_log


def test_a_backlog_has_the_same_values_and_is_accepted_later(tmp_path: Path) -> None:
    meters.append_in_order(tmp_path, 25, meters=3)
    meters.append_in_order(tmp_path, 5, first=25, meters=3)
    meters.append(tmp_path, meters.readings([1], range(10)))
    rows = pa.concat_tables(open_log(tmp_path).rows(0, 0, 40)).to_pylist()
    sent = [dict(one["numbers"] + one["integers"] + one["strings"]) for one in rows]
    assert set(sent[0]) == {meters.KEY, "time", *meters.QUANTITIES}
    assert sent[1:30:3] == sent[30:]
    assert rows[30]["time_accepted"] > rows[29]["time_accepted"]
    for before, after in pairwise(sent[30:]):
        assert after["time"] - before["time"] == meters.STEP_S
        assert 0 < after["wh"] == round(1000 * (after["kwh"] - before["kwh"]))
