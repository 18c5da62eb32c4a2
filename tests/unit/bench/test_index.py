"""`python -m bench` lists the benchmarks."""

from bench import pipeline, throughput
from bench.__main__ import index


def test_every_benchmark_has_a_summary():
    listed = index()
    assert {"edge", "fleet", "fleet.mixed", "throughput"} <= listed.keys()
    assert not {"pipeline", "workloads", "fleet.load"} & listed.keys()
    assert all(listed.values())


def test_the_old_name_of_the_throughput_benchmark_is_an_alias():
    assert pipeline.main is throughput.main
