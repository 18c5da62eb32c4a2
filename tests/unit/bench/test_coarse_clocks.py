"""Benchmarks at their small sizes, with CPU clocks that do not advance during a short measurement."""

import itertools
import time

import pytest

from bench import computed
from bench.common.process import CPU_TICK_S, cpu_s_per_call
from bench.papers.measuring import cpu_us
from bench.sweep.devices import Devices
from bench.sweep.generator import Generator, has_advanced
from bench.sweep.size import parse_size
from bench.sweep.trial import PERSISTENT, Trial


def coarse_clock():
    """Return a clock that advances by one tick at every fourth reading."""
    readings = itertools.count()
    return lambda: next(readings) // 4 * CPU_TICK_S


@pytest.fixture
def coarse_clocks(monkeypatch):
    monkeypatch.setattr(time, "process_time", coarse_clock())
    monkeypatch.setattr(time, "thread_time", coarse_clock())


def test_a_short_job_is_repeated_until_the_clock_advances():
    assert cpu_s_per_call(lambda: None, coarse_clock()) == CPU_TICK_S / 4


def test_the_first_readings_give_a_rate_although_the_brokers_clock_stands_still(monkeypatch):
    trial = Trial(parse_size("w1"), PERSISTENT, 50, 1, 0.3, factor=1, has_output=False)
    generator = Generator(trial, Devices(50, 1, is_persistent=True), [], {})
    monkeypatch.setattr(generator, "_used_s", lambda: [1.0])
    monkeypatch.setattr(generator, "_publish", lambda: None)
    generator.prime()
    assert generator._rate == 50 / CPU_TICK_S


def test_a_round_lasts_until_publications_and_cpu_time_have_both_risen():
    first = [0.1, 5, 100, 1.0]
    assert not has_advanced([first, [0.2, 5, 200, 1.0]])
    assert not has_advanced([first, [0.2, 5, 100, 1.01]])
    assert has_advanced([first, [0.2, 5, 200, 1.01]])


def test_computed_values_have_a_relative_speed(coarse_clocks):
    results = computed.measure(
        {computed.PLAIN: computed.index_of(computed.PLAIN, 10)}, [computed.DecodedBatch.of([{"a": 1}])], 1
    )
    assert results[computed.PLAIN]["relative_speed"] == 1


def test_a_job_of_the_papers_takes_time(coarse_clocks):
    assert cpu_us({"job": lambda: None}, 1, 1)["job"][0] > 0
