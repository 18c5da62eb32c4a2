"""Load patterns and faults for testing the autoscaler. Rates are in publications per second, times in seconds."""

import math
import random
from collections.abc import Callable
from dataclasses import dataclass, replace

HOUR = 3600.0
DAY = 24 * HOUR


@dataclass(frozen=True)
class Scenario:
    """A load pattern and its faults. Callable fields give a value for a simulated time.

    rate, subscriptions: cluster totals, without noise.
    changes:  subscriptions opened, updated or closed per second.
    noise:    relative deviation of measured rates and utilization over one second.
    skew:     load of a layer's busiest slot relative to the average.
    slow:     slowdown factor of every third slot's node.
    silence:  probability that a slice's report is missing in an interval.
    silent:   layers that send no reports at a given time.
    steal:    fraction of each core used by other processes.
    fast:     use realistic coefficients, where wake-ups cost far more than the work itself.
    abort:    probability that a scaling operation aborts instead of completing.
    room:     the maximum number of slices on all nodes, or None for no limit.
    cores:    cores shared by all slices, or None for one each. Oversubscription slows work proportionally.
    clients:  CPU seconds per publication that clients use on those cores. If None, host load is not reported.
    stay:     fraction of clients that reconnect per second. If None, clients rebalance instantly.
    steady:   whether layers must not reverse their scaling direction after settled_s.
    cost_max: the maximum cost relative to the optimum, or None for no limit.
    step_s:   the time of a load step, if any. It must be absorbed within three transitions.
    """

    what: str
    hours: float
    rate: Callable[[random.Random, float], float]
    subscriptions: Callable[[random.Random, float], float] = lambda _, __: 200_000.0
    changes: Callable[[float], float] = lambda _: 0.0
    noise: float = 0.05
    skew: float = 1.1
    slow: float = 1.0
    silence: float = 0.0
    silent: Callable[[float], tuple[str, ...]] = lambda _: ()
    steal: Callable[[random.Random, float], float] = lambda _, __: 0.0
    fast: bool = False
    abort: float = 0.0
    room: int | None = None
    cores: float | None = None
    clients: float | None = None
    stay: float | None = None
    steady: bool = False
    settled_s: float = HOUR / 2
    cost_max: float | None = None
    step_s: float | None = None
    interval_s: float = 2.0

    def between(self, first_s: float, last_s: float) -> Scenario:
        """Return a part of a scenario in which only the rate and the silent layers change. Its times start at 0."""
        return replace(
            self,
            hours=(last_s - first_s) / HOUR,
            rate=lambda source, at_s: self.rate(source, first_s + at_s),
            silent=lambda at_s: self.silent(first_s + at_s),
            step_s=self.step_s and self.step_s - first_s,
        )


def _own(source: random.Random, low: float, high: float) -> float:
    """Return a value in the range that depends only on the seed."""
    return random.Random(source.getstate()[1][0]).uniform(low, high)


def _daily(source: random.Random, at_s: float) -> float:
    """Return a daily load curve: 10% at night, with peaks in the morning and afternoon."""
    top = _own(source, 3000, 5000)
    hour = at_s % DAY / HOUR
    swell = 0.5 - 0.5 * math.cos((hour - 3) / 24 * 2 * math.pi)
    morning = 0.5 * math.exp(-((hour - 8) ** 2) / 2)
    return top * (0.1 + 0.6 * swell + 0.6 * morning)


def _step(source: random.Random, at_s: float) -> float:
    low = _own(source, 300, 600)
    return low if at_s < HOUR / 2 else 10 * low


def _spikes(source: random.Random, at_s: float) -> float:
    """Return a load that rises eightfold for 20 seconds every ten minutes."""
    low = _own(source, 400, 800)
    return 8 * low if at_s % 600 < 20 else low


def _steady(source: random.Random, _: float) -> float:
    return _own(source, 500, 5000)


SCENARIOS = {
    "steady": Scenario("24 hours of the same load, noisy", 24, _steady, steady=True, interval_s=5.0),
    "step": Scenario("ten times the load from one second to the next", 1.5, _step, step_s=HOUR / 2),
    "fall": Scenario(
        "a tenth of the load from one second to the next", 2, lambda s, t: 5_500 - _step(s, t) / 2, interval_s=5.0
    ),
    "ramp": Scenario(
        "ten times the load within an hour", 3, lambda s, t: _own(s, 300, 600) * (1 + 9 * min(1.0, t / HOUR))
    ),
    "daily": Scenario("two days of ten times more by day than by night", 48, _daily, cost_max=1.3, interval_s=5.0),
    "spikes": Scenario("short spikes of eight times the load", 2, _spikes),
    "growth": Scenario(
        "subscriptions from ten thousand to a million",
        3,
        lambda s, _: _own(s, 500, 1500),
        subscriptions=lambda _, t: 10_000 * 100 ** min(1.0, t / (2 * HOUR)),
    ),
    "walkers": Scenario(
        "few publications, and for an hour 3,000 subscription changes a second",
        2.5,
        lambda s, _: _own(s, 200, 400),
        changes=lambda t: 3000.0 if HOUR / 4 < t < 1.25 * HOUR else 0.0,
        interval_s=4.0,
    ),
    "wakes": Scenario(
        "from 100 to 8,000 publications/s on processes that are busy with waking up only",
        3,
        lambda _, t: 100 * 80 ** min(1.0, t / (2 * HOUR)),
        subscriptions=lambda _, __: 10_000.0,
        fast=True,
        interval_s=5.0,
    ),
    "skew": Scenario(
        "one slot has 1.8 times as much to do as the average", 6, _steady, skew=1.8, steady=True, interval_s=5.0
    ),
    "slow": Scenario("every third node is 1.7 times slower", 6, _steady, slow=1.7, steady=True, interval_s=5.0),
    "missing": Scenario(
        "reports are lost, for half an hour all of the matchers', while the load falls to a tenth",
        3,
        lambda s, t: _own(s, 2000, 5000) * (1 if t < HOUR else 0.1),
        silence=0.1,
        silent=lambda t: ("matcher",) if HOUR - 60 < t < 1.5 * HOUR else (),
        interval_s=2.0,
    ),
    "aborts": Scenario("operations are given up, two of five", 1.5, _step, step_s=HOUR / 2, abort=0.4),
    "cores": Scenario("ten times the load, on two cores that are full with it", 2, _step, cores=2.0),
    "clients": Scenario(
        "ten times the load, on eight cores that are full with the clients more than with the slices",
        2,
        _step,
        cores=8.0,
        clients=1.6e-3,
    ),
    "stay": Scenario(
        "ten times the load within an hour, of clients that stay at the connection point where they are",
        2,
        lambda s, t: _own(s, 1000, 2000) * (1 + 9 * min(1.0, t / HOUR)),
        stay=0.0,
        interval_s=4.0,
    ),
    "churn": Scenario(
        "the same of clients that connect anew every ten minutes",
        2,
        lambda s, t: _own(s, 1000, 2000) * (1 + 9 * min(1.0, t / HOUR)),
        stay=1 / 600,
        interval_s=4.0,
    ),
    "full": Scenario("no node has room for an eighth slice", 2, _step, room=7),
    "steal": Scenario(
        "other tenants take up to 40 % of the cores, by the hour",
        12,
        _steady,
        steal=lambda _, t: 0.4 * (int(t // HOUR) % 2),
        interval_s=5.0,
    ),
}
