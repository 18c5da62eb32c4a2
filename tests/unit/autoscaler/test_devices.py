"""The shipped policy with MQTT devices, whose load is almost all at the connection points."""

from pathlib import Path
from random import Random

import pytest

from autoscaler.controller import Controller
from autoscaler.explain import document, text_of
from autoscaler.inputs.signals import LAYERS
from autoscaler.model.fitted import FittedCapacity
from autoscaler.policy_file import load_policy
from autoscaler.stages.forecast import PolicyForecast
from cluster.messages import CONNECTION_POINT as POINT
from tests.support.autoscaling import Knowing, decider, histogram, policy, seen

SHIPPED = load_policy(Path(__file__).parents[3] / "configs/autoscaler.yaml")
PROMPT, LATE = histogram(ms_5=1000), histogram(ms_700=1000)


def fleet(*busy, rate=1000.0, exit_points=1, **parts):
    usual = {
        "busy": dict.fromkeys(LAYERS, 0.05) | {POINT: list(busy)},
        "backlog": dict.fromkeys(LAYERS, 0),
        "held": {"matcher": 500},
        "connected": {POINT: 100},
        "mqtt": {POINT: 2 * rate / len(busy)},
        **dict.fromkeys(("publications_per_s", "notifications_per_s"), rate),
        **dict.fromkeys(("delay", "publish_ack", "subscribe_ack"), PROMPT),
    }
    return seen({POINT: len(busy), "exit_point": exit_points}, **usual | parts)


def decided(signals):
    controller = Controller(decider(SHIPPED, FittedCapacity()))
    for second in range(7):
        controller.tick(second, signals)
    return controller


@pytest.mark.full(after=7)
@pytest.mark.parametrize(
    ("signals", "size", "words"),
    [
        (fleet(0.85), 2, "busiest connection_point 85%"),
        (fleet(0.6, delay=LATE), 2, "connection_point is the busiest layer"),
        (fleet(0.6, publish_ack=LATE, delay=histogram(ms_5=10**6)), 2, "PUBACK 747.5 ms"),
        (fleet(0.6, publish_ack=LATE, write_ms={POINT: 400}), None, "scaling cannot cure a slow disk"),
        (fleet(0.6, queue_age=LATE), None, "scaling cannot cure a slow subscriber"),
        (fleet(0.6, queue_age=histogram(ms_700=5)), None, "no budget burns"),
        (fleet(0.85, queue_age=LATE), 2, "connection_point is the busiest layer"),
        (fleet(1.0, 0.2, delay=LATE), None, "scaling cannot cure one hot client"),
        (fleet(1.0, 1.0, 0.5, 0.15, delay=LATE, rebalancing=True), 7, "busiest connection_point 100%"),
        (fleet(0.45, delay=LATE, rate=24.0, backlog={POINT: 10}), None, "would not help"),
        (fleet(0.95, 0.4, delay=LATE, rebalancing=True), None, "being rebalanced"),
        (fleet(1.0, 0.9, queue_age=LATE, rebalancing=True), 4, "subscriber queues"),
        (fleet(0.1, 0.0, connected={POINT: [4103, 0]}), None, "connection point 1 has no clients yet"),
    ],
)
def test_connection_points_grow_only_if_that_helps(signals, size, words):
    controller = decided(signals)
    text = text_of(document(controller, 1))
    assert controller.planned == ({POINT: size} if size else {})
    assert words in text
    assert text.count("cannot cure") == words.count("cannot cure")


def test_a_missed_objective_neither_grows_nor_keeps_an_idle_layer():
    backlog = dict.fromkeys(LAYERS, 0) | {"exit_point": 500}
    exit_points = decided(fleet(0.4, exit_points=2, delay=LATE, backlog=backlog)).last.layers[-1]
    assert max(one.wanted for one in exit_points.proposals) <= 1


@pytest.mark.parametrize("capacity", [200, 2400, 8900])
@pytest.mark.parametrize("busy", [0.5, 1.0])
def test_the_capacity_is_within_a_factor_of_two(capacity, busy):
    model, signals = FittedCapacity(), fleet(busy, rate=busy * capacity)
    for second in range(40):
        model.observe(second, signals if second >= 20 else fleet(0.15, rate=0.1 * capacity))
    assert 0.5 < model.predict(POINT, 1, busy * capacity, 500, signals.shape).capacity_per_s / capacity < 2


def test_explain_gives_the_measured_capacity_of_a_saturated_layer():
    decision = decider(SHIPPED, Knowing(3e6)).decide(0, fleet(1.0, rate=2400.0))
    assert decision.layers[0].estimate.capacity_per_s == 2400


@pytest.mark.parametrize("rebalancing", [False, True])
def test_growth_against_the_model_is_evaluated_unless_clients_are_moving(rebalancing):
    made = decider(policy(), Knowing(1000))
    load = {"busy": {"matcher": 0.8}, "held": {"matcher": 1}, "publications_per_s": 100.0, "rebalancing": rebalancing}
    for second, size in enumerate((1, 2, 2)):
        made.decide(second, seen({"matcher": size}, **load))
    assert bool(made.effectiveness.blocks) != rebalancing


@pytest.mark.slow
@pytest.mark.parametrize("capacity", [200, 8900])
@pytest.mark.parametrize("rise_s", [1, 30])
def test_a_threefold_load_is_followed_up_and_down(capacity, rise_s):
    """A resize takes 6 s, and clients then move for 15 s with a new epoch every second."""
    forecast = PolicyForecast(SHIPPED.forecast, SHIPPED.timezone, SHIPPED.look_back_period_s)
    made, random = decider(SHIPPED, FittedCapacity(), forecast), Random(1)
    shares, size, ready_s, late, changes = [1.0], 1, -99, [], []
    for second in range(1100):
        load = 0.4 + 2.6 * min((second - 60) / rise_s, 1) if 60 <= second < 400 else 0.4
        if second == ready_s:
            shares = (shares + [0.0] * size)[:size] if size > len(shares) else [1 / size] * size
        if moving := 0 <= second - ready_s < 15:
            shares = [one + (1 / size - one) / (ready_s + 15 - second) for one in shares]
        busy = [min(load * one * random.gauss(1, 0.03) + 0.02, 1.0) for one in shares]
        late += [second] * (max(busy) > 0.9)
        signals = fleet(
            *busy,
            rate=capacity * sum(min(load * one, 1) for one in shares),
            publish_ack=LATE if max(busy) > 0.9 else PROMPT,
            transition=second < ready_s,
            rebalancing=moving,
            epoch=second,
        )
        if targets := made.decide(second, signals).targets:
            assert list(targets) == [POINT]
            size, ready_s = targets[POINT], second + 6
            changes.append((second, size))
    assert max(late) < 180, changes
    assert not [one for one in changes if one[0] < 60 or 180 < one[0] < 400 or one[1] > 6], changes
    assert size == 1, changes
