"""The capacity model: fitting to slice reports, and comparison with the results of the E-SilboPS paper."""

import itertools
import json
import random

import pytest

from autoscaler.grid import Bounds, Grid
from autoscaler.inputs.signals import LAYERS, SliceSignals
from autoscaler.model.capacity import CapacityModel, Observation, observation
from autoscaler.model.costs import Coefficients, Interest, Load, prior, read_interest, wakes
from autoscaler.model.fitted import FittedCapacity
from autoscaler.model.least_squares import LeastSquares
from autoscaler.model.speedup import SizeResult, Speedups, karp_flatt
from cluster.errors import ConfigError
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER
from tests.unit.autoscaler.capacity_support import TRUTH, reported, share, signals, sizes


def observed(
    truth: Coefficients,
    size: dict[str, int],
    load: Load,
    source: random.Random | None = None,
    noise: float = 0.0,
    skew: float = 1.0,
) -> Observation:
    mean = {}
    for layer in LAYERS:
        exact = share(truth, layer, size, load)
        mean[layer] = exact if source is None else max(0.0, exact * source.gauss(1, noise) + source.gauss(0, 0.005))
    busiest = {layer: mean[layer] * (skew if size[layer] > 1 else 1) for layer in LAYERS}
    return Observation(size, load, mean, busiest)


class OnFourCores(CapacityModel):
    """The paper's machine, whose cores all slices share."""

    def whole(self, sizes, load):
        capacity, weakest = super().whole(sizes, load)
        cost_s = sum(sizes[layer] * self.seconds(layer, sizes, load) for layer in LAYERS)
        return min(capacity, 4 / cost_s), weakest


def exact(truth: Coefficients, kind: type[CapacityModel] = CapacityModel) -> CapacityModel:
    """Return a capacity model whose prior is the true coefficients."""
    return kind({layer: {k: max(v, 1e-15) for k, v in truth[layer].items()} for layer in LAYERS})


def test_least_squares_finds_what_it_was_given() -> None:
    source = random.Random(1)
    fit = LeastSquares([1e-6, 1e-9], [3.0, 3.0])
    for _ in range(300):
        x = source.uniform(1, 1000)
        fit.add(int(x) // 500, [1.0, x], 4e-6 + 3e-9 * x + source.gauss(0, 1e-8), 1e-8)
    fixed, slope = fit.solve()
    assert fixed == pytest.approx(4e-6, rel=0.02)
    assert slope == pytest.approx(3e-9, rel=0.02)
    assert fit.deviation([1.0, 500.0]) < 1e-8


def test_least_squares_keeps_to_the_prior_what_no_row_has_touched() -> None:
    fit = LeastSquares([2.0, 5.0], [3.0, 3.0])
    assert fit.solve() == pytest.approx([2.0, 5.0])
    for _ in range(100):
        fit.add("one", [1.0, 0.0], 3.0, 0.1)
    assert fit.solve() == pytest.approx([3.0, 5.0], rel=0.01)
    assert fit.deviation([0.0, 1.0]) == pytest.approx(15.0), "three times the prior: nothing is known of it"


@pytest.mark.full(after=6)
@pytest.mark.parametrize("seed", range(20))
def test_no_coefficient_is_below_zero_and_the_minimum_is_the_best_of_many(seed: int) -> None:
    source = random.Random(seed)
    fit = LeastSquares([1.0, 1.0, 1.0], [3.0, 3.0, 3.0])
    rows = [([source.gauss(0, 1) for _ in range(3)], source.gauss(0, 3)) for _ in range(30)]
    for entries, target in rows:
        fit.add("one", entries, target, 1.0)
    found = fit.solve()
    assert min(found) >= 0

    def cost(values: list[float]) -> float:
        misses = sum((sum(e * v for e, v in zip(entries, values, strict=True)) - t) ** 2 for entries, t in rows)
        return misses + sum((v - 1) ** 2 / 9 for v in values)

    for _ in range(300):
        other = [max(0.0, value + source.gauss(0, 0.3)) for value in found]
        assert cost(found) <= cost(other) + 1e-9


def test_a_slower_machine_is_believed_and_other_sizes_are_kept() -> None:
    fit = LeastSquares([1.0, 1.0], [3.0, 3.0])
    for _ in range(400):
        fit.add(2, [1.0, 0.5], 2.0, 0.1)
    for _ in range(400):
        fit.add(1, [1.0, 1.0], 3.0, 0.1)
    assert fit.solve() == pytest.approx([1.0, 2.0], abs=0.05)
    for _ in range(1000):
        fit.add(1, [1.0, 1.0], 4.0, 0.1)
    fixed, slope = fit.solve()
    assert fixed + slope == pytest.approx(4.0, abs=0.05)
    assert fixed + slope / 2 == pytest.approx(2.0, abs=0.2), "what was learned at two still counts"


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", range(5))
def test_sizes_that_were_never_tried_are_predicted(seed: int) -> None:
    """Train on one to three matchers at varying rates, then predict for six."""
    source = random.Random(seed)
    model = CapacityModel()
    for step in range(900):
        size = sizes(1 + step // 300)
        load = Load(source.uniform(500, 4000), 50_000 + 100 * step, source.uniform(1, 3))
        model.observe(observed(TRUTH, size, load, source, 0.05))
    asked, load = sizes(6, 2), Load(6000, 300_000, 2)
    for layer in LAYERS:
        true = share({layer: TRUTH[layer] | {"w": 0.0}}, layer, asked, load)
        assert model.seconds(layer, asked, load) * 6000 == pytest.approx(true, rel=0.25), layer
    confidence = model.confidence(MATCHER, asked, load)
    assert confidence.observations == 900
    assert confidence.sizes == 3
    assert confidence.error < 0.3
    assert "900 observations at 3 sizes, but none at this size" in confidence.words


def test_confidence_shows_when_nothing_was_measured() -> None:
    confidence = CapacityModel().confidence(MATCHER, sizes(1), Load(1000, 10_000))
    assert confidence.observations == 0
    assert confidence.error > 1
    assert "nothing was measured" in confidence.words


def test_need_is_the_smallest_that_keeps_to_the_target() -> None:
    model = exact(TRUTH)
    for rate in (500, 2000, 9000, 20_000):
        for layer in (CONNECTION_POINT, ACCESS_POINT, EXIT_POINT):
            load, size = Load(rate, 400_000, 2), sizes(3)
            need = model.need(layer, size, load, 0.6)
            assert need.count is not None, need.reason
            assert model.utilisation(layer, {**size, layer: need.count}, load) <= 0.6 + 1e-9
            if need.count > 1:
                assert model.utilisation(layer, {**size, layer: need.count - 1}, load) > 0.6


def test_it_reports_when_more_slices_cannot_help() -> None:
    """40,000 publications per second at 20 us of serial work each keep every slice 80 % busy."""
    model = exact({**TRUTH, EXIT_POINT: {**TRUTH[EXIT_POINT], "a": 2e-5}})
    need = model.need(EXIT_POINT, sizes(2), Load(40_000, 1000), 0.6)
    assert need.count is None
    assert "no number of exit points keeps to 60%" in need.reason
    assert "20.0 us" in need.reason
    assert "80%" in need.reason
    assert model.need(EXIT_POINT, sizes(2), Load(40_000, 1000), 0.85).count is not None


def test_copies_carry_a_rate_that_no_number_of_partitions_can() -> None:
    """Every partition pays 20 us for each of 40,000 publications a second."""
    model, load = exact(TRUTH), Load(40_000, 1000)
    assert model.need(MATCHER, sizes(2), load, 0.6).grid == Grid(1, 2)
    assert model.grid_need(model.grids(Bounds(most=64, max_copies=1), load), load, 0.6).count is None


def test_partitions_carry_changes_that_no_number_of_copies_can() -> None:
    """Every copy pays 200 us for each of 10,000 changes a second."""
    need = exact(TRUTH).need(MATCHER, sizes(1), Load(10, 1000, 0, 10_000), 0.6, 16)
    assert need.grid == Grid(4, 1)
    assert need.reason.startswith(
        "4 x 1 keep the busiest at 50% for 10 publications/s and 10,000 subscription changes/s"
    )


def test_need_names_the_limit_that_it_passes() -> None:
    need = exact(TRUTH).need(MATCHER, sizes(1), Load(12_000, 1_000_000), 0.6, 8)
    assert need.count is None
    assert need.reason.startswith("the largest grid that is allowed, 1 x 8, would be 303% busy")
    need = exact(TRUTH).need(EXIT_POINT, sizes(1), Load(230_000, 1000), 0.6, 8)
    assert (need.count, need.reason) == (None, "it would take 10 exit points, 8 are allowed")


def test_a_matchers_time_is_learned_although_it_is_not_linear_in_subscriptions() -> None:
    """Microseconds a publication with 100,000 silbops subscriptions in 1, 2, 4 and 8 partitions."""
    measured = {1: 37.0, 2: 27.7, 4: 21.3, 8: 17.1}
    model, source = CapacityModel(), random.Random(2)
    for step in range(300):
        size, load = sizes((1, 2, 4)[step // 100]), Load(source.uniform(2000, 20_000), 100_000)
        busy = {MATCHER: measured[size[MATCHER]] * 1e-6 * load.publications_per_s + 2e-4 * wakes(MATCHER, size, load)}
        model.observe(Observation(size, load, busy, busy))
    for partitions, each_us in measured.items():
        assert model.seconds(MATCHER, sizes(partitions), load) * 1e6 == pytest.approx(each_us, rel=0.05)
    assert model.seconds(MATCHER, sizes(1) | Grid(2, 4).sizes, load) * 1e6 == pytest.approx(27.7 / 4, rel=0.05)


def test_exit_points_pay_for_partitions_and_not_for_copies() -> None:
    model, load = exact(TRUTH), Load(1000, 100_000)
    one, copies, partitions = (
        model.seconds(EXIT_POINT, sizes(1) | grid.sizes, load) for grid in (Grid(1, 1), Grid(1, 8), Grid(8, 1))
    )
    assert copies == one < partitions


def test_a_busier_slice_makes_the_layer_larger() -> None:
    load = Load(4000, 400_000)
    even, uneven = CapacityModel(), CapacityModel()
    for _ in range(500):
        even.observe(observed(TRUTH, sizes(3), load))
        uneven.observe(observed(TRUTH, sizes(3), load, skew=1.5))
    assert uneven.skew(MATCHER, 3) == pytest.approx(1.5, rel=0.01)
    assert uneven.skew(MATCHER, 1) == 1.0
    small, large = even.need(MATCHER, sizes(3), load, 0.6).count, uneven.need(MATCHER, sizes(3), load, 0.6).count
    assert small is not None
    assert large is not None
    assert large > small
    assert even.capacity(MATCHER, sizes(3), load) == pytest.approx(
        1.5 * uneven.capacity(MATCHER, sizes(3), load), rel=0.01
    )


def test_wake_ups_are_seen_but_sizes_are_not_reckoned_with_them() -> None:
    """At 1,000/s a matcher is a third busy, mostly with wake-ups, so its capacity is far above 3,000/s."""
    truth = {layer: {**TRUTH[layer], "w": 6e-4} for layer in LAYERS}
    truth[MATCHER].update(a=1.5e-6, b=1e-10)
    model, source = CapacityModel(), random.Random(3)
    for _ in range(600):
        load = Load(source.choice([500, 1000, 2000, 8000]), 10_000, 1)
        model.observe(observed(truth, sizes(1), load, source, 0.05))
    load = Load(1000, 10_000, 1)
    assert model.busy(MATCHER, sizes(1), load) == pytest.approx(0.3025, rel=0.1)
    assert model.capacity(MATCHER, sizes(1), load) > 50_000
    assert model.need(MATCHER, sizes(1), Load(8000, 10_000, 1), 0.6).count == 1


def test_work_that_is_lost_among_wake_ups_is_not_taken_for_none() -> None:
    """Measurements from a nearly idle cluster barely predict a hundred times the load."""
    model, source = FittedCapacity(), random.Random(4)
    for now in range(60):
        model.observe(now, reported(sizes(1), Load(source.uniform(120, 160), 20, 1), scale=source.gauss(1, 0.1)))
    quiet = model.predict(ACCESS_POINT, 1, 140, 20, sizes(1))
    assert quiet is not None, "of the load that it has it knows"
    assert quiet.capacity_per_s < 20e6
    assert model.predict(MATCHER, 1, 20_000, 20, sizes(1)) is None
    assert model.best_size(MATCHER, 20_000, 20, sizes(1), 0.6, 8) is None


# Results from section 6 of the E-SilboPS paper (four cores shared by all slices). Matching 1,000 subscriptions takes 1
# ms; the fixed cost equals that of 20,000, the point from which the paper says that matching dominates.
PAPER: Coefficients = {
    CONNECTION_POINT: {"f": 0.0, "g": 0.0, "u": 0.0, "m": 0.0, "w": 0.0},
    ACCESS_POINT: {"f": 5e-3, "d": 5e-3, "u": 0.0, "m": 0.0, "w": 0.0},
    MATCHER: {"a": 20e-3, "r": 0.0, "b": 1e-6, "u": 0.0, "m": 0.0, "w": 0.0},
    EXIT_POINT: {"a": 0.0, "f": 5e-3, "c": 9e-3, "g": 0.0, "m": 0.0, "w": 0.0},
}


def best(subscriptions: float, exit_points: int = 2) -> int:
    count = exact(PAPER, OnFourCores).best_matchers(sizes(1, exit_points), Load(1, subscriptions), 12).count
    assert count is not None
    return count


def test_the_papers_curve_of_100_000_subscriptions_peaks_at_three_matchers() -> None:
    assert best(100_000) == 3


def test_the_peak_moves_right_with_more_subscriptions() -> None:
    peaks = [best(count) for count in (1_000, 10_000, 50_000, 100_000, 300_000, 1_000_000)]
    assert peaks == sorted(peaks)
    assert peaks[0] <= 2
    assert peaks[-1] > 3


def predicted(model: CapacityModel, sizes: dict[str, int], load: Load) -> SizeResult:
    capacity, _ = model.whole(sizes, load)
    base, _ = model.whole({**sizes, MATCHER: 1}, load)
    count = sizes[MATCHER]
    speedup = capacity / base
    return SizeResult(
        dict(sizes), load.subscriptions, 0, capacity, speedup, speedup / count, karp_flatt(speedup, count), "predicted"
    )


def test_six_matchers_and_a_million_subscriptions_gain_what_the_paper_measured() -> None:
    """3.4 times; Karp-Flatt e "sinks to the 10-20 % region" there, and is larger with fewer subscriptions."""
    model = exact(PAPER, OnFourCores)
    large = predicted(model, sizes(6, 2), Load(1, 1_000_000))
    small = predicted(model, sizes(6, 2), Load(1, 100_000))
    assert large.speedup == pytest.approx(3.4, abs=0.2)
    assert large.karp_flatt is not None
    assert small.karp_flatt is not None
    assert 0.1 <= large.karp_flatt <= 0.2
    assert small.karp_flatt > large.karp_flatt, "the smallest load yields the larger overhead"
    rising = [predicted(model, sizes(count, 2), Load(1, 100_000)).karp_flatt for count in (3, 4, 5, 6)]
    assert all(one is not None and two is not None and one < two for one, two in itertools.pairwise(rising))


def test_a_second_exit_point_never_carries_less_and_helps_most_with_many_matchers() -> None:
    """The limit of shared cores is left out, to isolate the effect of exit points."""
    model = exact(PAPER)
    gains = []
    for count in range(2, 7):
        load = Load(1, 100_000)
        gains.append(model.whole(sizes(count, 2), load)[0] / model.whole(sizes(count, 1), load)[0])
    assert min(gains) >= 1
    assert gains == sorted(gains)
    assert gains[-1] > gains[0]


def test_exit_points_are_sized_by_their_own_load() -> None:
    assert exact(TRUTH).need(EXIT_POINT, sizes(12), Load(10, 10_000), 0.6).count == 1
    plan = exact(TRUTH).plan(Load(10_000, 1_000_000), 0.6)
    assert plan[MATCHER].grid == Grid(1, 34)
    assert plan[EXIT_POINT].count == 1


def test_the_paper_and_karp_flatt_agree() -> None:
    assert karp_flatt(3.4, 8) == pytest.approx(0.193, abs=0.0005)
    assert karp_flatt(1.0, 1) is None
    assert karp_flatt(4.0, 4) == pytest.approx(0.0)


def test_speedups_are_measured_where_they_can_be_and_named_where_not() -> None:
    model, speedups, source = CapacityModel(), Speedups(), random.Random(5)
    for matchers in (1, 2, 4):
        for _ in range(200):
            seen = observed(TRUTH, sizes(matchers), Load(source.uniform(500, 1500), 200_000, 1), source, 0.05)
            model.observe(seen)
            speedups.observe(seen, model)
    for _ in range(50):
        speedups.observe(observed(TRUTH, sizes(2, 2), Load(1000, 200_000, 1), source, 0.05), model)
    by_size = {(one.sizes[MATCHER], one.sizes[EXIT_POINT]): one for one in speedups.results(model)}
    assert set(by_size) == {(1, 1), (2, 1), (4, 1), (2, 2)}
    assert by_size[1, 1].speedup == pytest.approx(1.0)
    assert by_size[1, 1].karp_flatt is None
    assert by_size[2, 1].base == "measured"
    assert by_size[2, 2].base == "predicted"
    true = (20e-6 + 400e-6) / (20e-6 + 200e-6)
    assert by_size[2, 1].speedup == pytest.approx(true, rel=0.1)
    assert by_size[2, 1].efficiency == pytest.approx(true / 2, rel=0.1)
    assert by_size[4, 1].speedup > by_size[2, 1].speedup


@pytest.mark.parametrize(("subscriptions", "base"), [(220_000, "measured"), (400_000, "predicted")])
def test_a_single_matcher_is_the_base_only_with_about_as_many_subscriptions(subscriptions: int, base: str) -> None:
    model, speedups = exact(TRUTH), Speedups()
    speedups.observe(observed(TRUTH, sizes(1), Load(1000, 200_000)), model)
    speedups.observe(observed(TRUTH, sizes(2) | Grid(1, 2).sizes, Load(1000, subscriptions)), model)
    assert [one.base for one in speedups.results(model)] == ["measured", base]


def test_a_size_has_the_mean_load_and_the_mean_capacity_of_its_observations() -> None:
    model, speedups = exact(TRUTH), Speedups()
    for load in (Load(500, 100_000), Load(1500, 300_000)):
        speedups.observe(observed(TRUTH, sizes(1), load), model)
    (one,) = speedups.results(model)
    assert (one.observations, one.subscriptions) == (2, 200_000)
    assert one.capacity == pytest.approx(1000 / ((500 * 220e-6 + 1500 * 620e-6) / 2))


def test_the_capacity_of_a_saturated_connection_point_is_its_rate() -> None:
    model, speedups = CapacityModel(), Speedups()
    busy = dict.fromkeys(LAYERS, 0.3) | {CONNECTION_POINT: 1.0}
    speedups.observe(Observation(sizes(1), Load(8000, 100), busy, busy), model)
    assert speedups.results(model)[0].capacity == pytest.approx(8000)


def test_grids_of_as_many_processes_are_measured_apart() -> None:
    model, speedups = exact(TRUTH), Speedups()
    for grid in (Grid(1, 1), Grid(1, 4), Grid(4, 1)):
        speedups.observe(observed(TRUTH, sizes(1) | grid.sizes, Load(1000, 200_000)), model)
    assert [one.speedup for one in speedups.results(model)] == pytest.approx([1, 4, 420 / 120])


def test_what_an_interval_teaches() -> None:
    seen = observation(signals())
    assert seen is not None
    assert seen.load == Load(100.0, 5_000, 2.5)
    assert seen.mean == dict.fromkeys(LAYERS, 0.2)
    assert observation(signals(transition=True)) is None
    assert observation(signals(publications_per_s=None)) is None
    assert observation(signals(publications_per_s=0.0)) is None
    silent = tuple(
        SliceSignals(layer=one.layer, slot=one.slot) if one.layer == EXIT_POINT else one for one in signals().slices
    )
    seen = observation(signals(slices=silent))
    assert seen is not None
    assert set(seen.mean) == set(LAYERS) - {EXIT_POINT}
    silent = tuple(SliceSignals(layer=one.layer, slot=one.slot) for one in signals().slices)
    assert observation(signals(slices=silent)) is None, "how many subscriptions there are is not known"


def test_interest_is_a_prior() -> None:
    document = {
        "publications_per_second": 800.0,
        "matches_per_publication": 930,
        "subscriptions": 10_000,
        "bytes_per_publication": 400.0,
        "hot_attributes": ["no2"],
    }
    for given in (document, json.dumps(document).encode()):
        interest = read_interest(given)
        assert interest.load == Load(800.0, 10_000, 930)
        first = prior(interest)
        assert first[MATCHER]["b"] * 10_000 == pytest.approx(37.4e-6, rel=0.01), "the 40 us that the benchmark measured"
        assert first[MATCHER]["a"] > prior()[MATCHER]["a"]
    plan = CapacityModel(first).plan(interest.load, 0.6)
    assert plan[MATCHER].count == 1
    assert CapacityModel(first).plan(interest.load._replace(publications_per_s=20_000), 0.6)[EXIT_POINT].count == 3


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"subscriptions": None}, "subscriptions"),
        ({"subscriptions": -1}, "subscriptions is -1"),
        ({"bytes_per_publication": "many"}, "bytes_per_publication"),
        ({"matches_per_publication": float("nan")}, "matches_per_publication is nan"),
    ],
)
def test_a_bad_summary_names_the_field(change: dict[str, object], said: str) -> None:
    document = {
        "publications_per_second": 800.0,
        "matches_per_publication": 930,
        "subscriptions": 10_000,
        "bytes_per_publication": 400.0,
        **change,
    }
    with pytest.raises(ConfigError, match=said):
        read_interest(document)
    with pytest.raises(ConfigError, match="interest summary"):
        read_interest(b"not json")


def test_the_deciders_view_is_empty_before_the_first_observation() -> None:
    model = FittedCapacity()
    for now in range(4):
        model.observe(now, reported(sizes(2), Load(1000, 100_000, 2)))
    model.observe(5, reported(sizes(2), Load(1000, 100_000, 2), transition=True))
    assert model.predict(MATCHER, 3, 1000, 100_000, sizes(2)) is None
    assert model.best_size(MATCHER, 1000, 100_000, sizes(2), 0.6, 8) is None
    model.observe(6, reported(sizes(2), Load(1000, 100_000, 2)))
    assert model.predict(MATCHER, 4, 1000, 100_000, sizes(2) | Grid(2, 2).sizes) is not None


def test_the_deciders_view_of_a_fitted_layer() -> None:
    model, source = FittedCapacity(), random.Random(9)
    for now in range(600):
        model.observe(now, reported(sizes(1 + now // 300), Load(source.uniform(200, 2000), 200_000, 2)))
    now = model.predict(MATCHER, 2, 2000, 200_000, sizes(2))
    assert now is not None
    assert now.utilization == pytest.approx(share(TRUTH, MATCHER, sizes(2), Load(2000, 200_000, 2)), rel=0.05)
    assert now.speedup == pytest.approx(420 / 220, rel=0.05)
    assert now.efficiency == pytest.approx(now.speedup / 2)
    sizing = model.best_size(MATCHER, 4000, 200_000, sizes(2), 0.6, 16)
    assert sizing is not None
    assert sizing.best == 3
    hopeless = model.best_size(MATCHER, 60_000, 200_000, sizes(2), 0.6, 16)
    assert hopeless is not None
    assert hopeless.best == 16
    assert "the largest grid that is allowed, 1 x 16" in hopeless.reason
    assert [one.sizes[MATCHER] for one in model.results()] == [1, 2]
    assert model.model.confidence(MATCHER, sizes(2), model.load(1000, 200_000)).sizes == 2


def test_a_prior_decides_what_measurements_leave_open() -> None:
    """Data from one size cannot separate per-matcher cost from divisible cost, but a prior can."""
    interest = Interest(
        publications_per_second=2000, matches_per_publication=900, subscriptions=5000, bytes_per_publication=100
    )
    load, size = Load(2000, 5000, 900), sizes(1)
    truth = {**TRUTH, MATCHER: {"a": 2e-6, "r": 0.0, "b": 40e-6 / 5000, "u": 0.0, "m": 0.0, "w": 2e-4}}
    gains = []
    for given in (None, interest):
        model = FittedCapacity(given)
        for now in range(30):
            model.observe(now, reported(size, load, truth=truth))
        now_, then = (model.model.capacity(MATCHER, {**size, MATCHER: count}, load) for count in (1, 4))
        gains.append(then / now_)
    assert gains[0] < 1.5, "without: subscriptions are taken for next to nothing"
    assert 3 < gains[1] < 4, "the truth is 3.4"


def test_the_deciders_view_reports_its_basis() -> None:
    interest = Interest(
        publications_per_second=2000, matches_per_publication=900, subscriptions=5000, bytes_per_publication=100
    )
    load, told = Load(1000, 100_000, 2), FittedCapacity(interest)
    assert told.rests_on(MATCHER, 1000, 100_000, sizes(2)) == (
        "nothing was measured yet: using default costs from another machine, "
        "adjusted by the workload summary (the prior)"
    )
    assert "interest" not in FittedCapacity().rests_on(MATCHER, 1000, 100_000, sizes(2))
    told.observe(0, reported(sizes(2), load))
    early = told.rests_on(MATCHER, 1000, 100_000, sizes(2))
    assert early.startswith("1 observation at 1 size, including this size; off by about ")
    assert early.endswith("; too uncertain to use")
    source = random.Random(9)
    for now in range(1, 200):
        told.observe(now, reported(sizes(2), load._replace(publications_per_s=source.uniform(200, 2000))))
    assert told.rests_on(MATCHER, 1000, 100_000, sizes(2)).startswith("200 observations at 1 size")
    assert "too uncertain" not in told.rests_on(MATCHER, 1000, 100_000, sizes(2))


@pytest.mark.parametrize("size", [1, 2, 3, 5, 8])
def test_the_predictions_for_a_size_are_consistent(size: int) -> None:
    """The Karp-Flatt metric agrees with the reported speed-up S: (1/S - 1/m) / (1 - 1/m)."""
    model, load = FittedCapacity(), Load(1000, 200_000, 2)
    for now in range(60):
        model.observe(now, reported(sizes(1 + now % 2), load))
    said = model.predict(MATCHER, size, 1000, 200_000, sizes(2))
    assert said is not None
    one = model.predict(MATCHER, 1, 1000, 200_000, sizes(2))
    assert one is not None
    assert said.size == size
    assert said.speedup == pytest.approx(said.capacity_per_s / one.capacity_per_s)
    assert said.efficiency == pytest.approx(said.speedup / size)
    if size == 1:
        assert said.karp_flatt is None
    else:
        assert 1 < said.speedup < size
        assert said.karp_flatt == pytest.approx((1 / said.speedup - 1 / size) / (1 - 1 / size))
