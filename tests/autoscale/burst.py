"""A flash crowd on a cluster that cannot grow, with and without partners: `uv run python -m tests.autoscale.burst`.

The real autoscaler runs against the simulated cluster. Subscribers arrive at random and stay for a quarter of an hour
on average. For an hour, eight times as many arrive. The partners are assumed to meet the objective.
"""

import random
from collections import Counter
from dataclasses import dataclass

import click

from autoscaler.controller import Controller
from autoscaler.decider import Decider
from autoscaler.inputs.signals import LAYERS
from autoscaler.model.fitted import FittedCapacity
from autoscaler.policy_file import policy_of
from autoscaler.simulation.scorecard import Scorecard
from autoscaler.stages.forecast import PolicyForecast
from cluster.messages import MATCHER
from tests.autoscale.cluster import Cluster
from tests.autoscale.run import BEGIN_S, missed
from tests.autoscale.scenarios import HOUR, Scenario

POLICY = """
apiVersion: kittiwake/v1
kind: ScalingPolicy
metadata: {name: crowd}
slo: [{name: delay, target: 50}]
cost: {replica_hour: {connection_point: 0.02, access_point: 0.02, matcher: 0.04, exit_point: 0.02}}
layers:
  matcher: {max_replicas: %d, upscale_delay_s: 4, triggers: [{type: utilization, target: 0.6}]}
"""
PARTNERS = """
burst:
  after_s: 10
  partners:
    - {name: sevilla, url: "kittiwakes://sevilla.example", max_subscribers: 20000, subscriber_hour: 0.00004}
    - {name: valencia, url: "kittiwakes://valencia.example", max_subscribers: 1500, subscriber_hour: 0.00002}
"""
FILTERS = 2500
"""The subscriptions of each subscriber."""
STAY_S = 900.0
INTERVAL_S = 2.0


@dataclass
class Result:
    card: Scorecard
    borrowed_cost: float
    metered_hours: float
    true_hours: float
    """The subscriber-hours at partners according to the simulation, as opposed to the autoscaler's meters."""
    peaks: Counter
    is_bursting: bool


def crowd(seed, *, partners, matchers=4, hours=3.0):
    """Simulate the flash crowd, with at most this many matchers."""
    policy = policy_of((POLICY % matchers + PARTNERS * partners).encode())
    chance, subscribers = random.Random(seed), Counter(home=1000)
    scenario = Scenario("a flash crowd", hours, lambda *_: 1000.0, lambda *_: FILTERS * subscribers["home"])
    cluster = Cluster(seed, scenario, {layer: 2 if layer == MATCHER else 1 for layer in LAYERS})
    forecast = PolicyForecast(policy.forecast, policy.timezone, policy.look_back_period_s)
    controller = Controller(Decider(policy, FittedCapacity(), forecast))
    bursting, card, peaks, true_hours = controller.bursting, Scorecard(policy), Counter(), 0.0
    while cluster.now_s < hours * HOUR:
        signals = cluster.step(INTERVAL_S)
        card.add(cluster.now_s, INTERVAL_S, cluster.shape, signals.delay)
        if cluster.ended is not None:
            controller.ended(cluster.ended)
        for request in controller.tick(BEGIN_S + cluster.now_s, signals):
            assert cluster.request(request.shape)
        for place, count in subscribers.items():
            subscribers[place] -= int(count * INTERVAL_S / STAY_S + chance.random())
        limits = bursting.limits(acting=True)
        steady = 8000 if HOUR / 4 < cluster.now_s < 5 * HOUR / 4 else 1000
        for _ in range(int(steady * INTERVAL_S / STAY_S + chance.random())):
            subscribers[next((url for url, limit in limits.items() if subscribers[url] < limit), "home")] += 1
        bursting.meter(INTERVAL_S, subscribers)
        true_hours += (subscribers.total() - subscribers["home"]) * INTERVAL_S / HOUR
        peaks |= subscribers
    card.finish()
    meters = bursting.meters.values()
    cost, metered = sum(one.cost for one in meters), sum(one.subscriber_hours for one in meters)
    return Result(card, cost, metered, true_hours, peaks, bool(bursting.reason))


@click.command()
@click.option("--seeds", default=3, show_default=True, help="How many seeds to run.")
def main(seeds):
    """Compare the minutes in which the objective is missed, and the cost."""
    print("seed  policy                    missed min  own cost  borrowed  subscriber-hours")
    variants = {"4 matchers": (False, 4), "4 matchers and partners": (True, 4), "32 matchers": (False, 32)}
    for seed in range(seeds):
        for name, (partners, matchers) in variants.items():
            one = crowd(seed, partners=partners, matchers=matchers)
            costs = f"{one.card.cost:8.2f}  {one.borrowed_cost:8.2f}  {one.metered_hours:16,.0f}"
            print(f"{seed:4}  {name:24}  {missed(one.card):10.1f}  {costs}", flush=True)


if __name__ == "__main__":
    main()
