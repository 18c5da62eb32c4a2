"""Fixed MQTT scenarios that compare Kittiwake with other brokers and another checkout: `bench.devices --table`.

Each scenario starts each broker afresh, warms it up and measures it, so no sessions are left from an earlier scenario.
With several rounds, the brokers of a scenario run side by side with their clients, and get the load in turns.
`mosquitto` has its default settings, and writes nothing to disk; `mosquitto-saving` saves after every change.
`rabbitmq` has quorum queues, which sync a message to disk before its PUBACK, as Kittiwake does.

A steady load is measured for `--seconds`, after a warm-up of at least half that time. RabbitMQ gets a second of
unmeasured load before each round. A round of `fleet` lasts at least 6 s, so that it includes sealing the output.
The output has these columns:

* layers: CPU time per delivery of the processes that host slices, including all their threads
* all processes: the same plus the launcher, the coordinator, Ray's processes, the web server and the sinks
* split: whether the slices left their shared process during the scenario
* batch: the mean number of publications per batch. An overloaded broker has larger batches, and so looks cheaper per
  message

A further table, `ratios` in the JSON, gives Kittiwake's CPU time, median latency and p99 latency as multiples of those
of the baseline, RabbitMQ and Mosquitto.
"""

import argparse
import asyncio
import contextlib
import json
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from bench.common import rabbitmq
from bench.common.brokers import SAVING_MOSQUITTO, THIS_CHECKOUT, RunningBroker, command_of, other_broker, own_broker
from bench.common.environment import environment
from bench.common.printing import table_head, table_line
from bench.common.workers import Workers
from bench.devices import fleet
from bench.devices.clients import (
    DeviceClient,
    KittiwakeClient,
    LoginClient,
    MosquittoClient,
    PersistentClient,
    PrefixClient,
    RangeTopicClient,
)
from bench.devices.closed_loop import closed_loop
from bench.devices.goals import OWN, Results, goal_rows, ratio, ratio_rows
from bench.devices.load import devices, subscribers
from bench.devices.measuring import BrokerResults, at_rate, one_at_a_time
from bench.devices.rounds import combine

BROKERS = ("mosquitto", "mosquitto-saving", "rabbitmq", "baseline", *OWN)


class DeviceScenario(NamedTuple):
    title: str
    kind: type[DeviceClient]
    clients: int
    """The number of publishers, or of subscribers if `rate` is 0.

    Many publishers send to one subscriber, or one publisher sends to many subscribers.
    """
    rate: int = 0
    """Publications per second; 0 for one message at a time."""
    pause_s: float = 0
    """With one message at a time, the pause after each."""
    filters: int = 0
    """The number of subscribers, each with a content filter or a topic prefix; 0 for one that receives everything."""


SCENARIOS = {
    "busy": DeviceScenario("5,000 devices, 5,000 messages a second", MosquittoClient, 5000, 5000),
    "quiet": DeviceScenario("5,000 devices, 1,000 messages a second", MosquittoClient, 5000, 1000),
    "fan-out": DeviceScenario("one message to 1,000 subscribers", MosquittoClient, 1000),
    "persistent": DeviceScenario("QoS 1, persistent sessions, one message at a time", PersistentClient, 1),
    "persistent-busy": DeviceScenario("QoS 1, 500 persistent sessions, 2,000 a second", PersistentClient, 500, 2000),
    "persistent-prefixes": DeviceScenario(
        "QoS 1, 500 persistent sessions to 16, 2,000 a second", PrefixClient, 500, 2000, filters=PrefixClient.PREFIXES
    ),
    "lone": DeviceScenario("a lone message every 10 ms", MosquittoClient, 1, pause_s=0.01),
    "filters": DeviceScenario("1,000 content filters, 2,000 a second", KittiwakeClient, 5000, 2000, filters=1000),
    "fleet": DeviceScenario("logins, a condition, a sink and the output, 1,000 a second", LoginClient, 1000, 1000),
}
LEAD_IN_S = 1.0
"""The unmeasured load before each of RabbitMQ's rounds, whose Erlang processes may hibernate while they are idle."""
ERRORS = "missing", "wrong"
RANGES = "cpu_us.all", "delay_ms.p50", "delay_ms.p99"
"""The measurements whose ranges are printed."""
COLUMNS = (
    *("scenario", "broker", "layers, µs", "times Mosquitto", "all processes, µs", "times Mosquitto"),
    *("p50, ms", "p99, ms", "batch", "missing", "wrong", "split"),
)


@dataclass
class Contender:
    """A broker that is ready for the rounds of a scenario."""

    phase: Callable[[], Awaitable[BrokerResults]]
    additions: BrokerResults = field(default_factory=dict)
    """What was found outside the rounds. Its missing and wrong messages are added to theirs."""
    rounds: list[BrokerResults] = field(default_factory=list)

    async def run_round(self) -> None:
        self.rounds.append(await self.phase())

    def results(self) -> BrokerResults:
        found = combine(self.rounds)
        return found | self.additions | {key: found[key] + self.additions.get(key, 0) for key in ERRORS}


@contextlib.asynccontextmanager
async def _loaded(
    broker: RunningBroker, scenario: DeviceScenario, seconds: float, warm_up_s: float, lead_in_s: float = 0
) -> AsyncIterator[Contender]:
    """Connect a scenario's clients, and warm the broker up. Each round begins with `lead_in_s` of unmeasured load.

    Errors during the warm-up and the lead-ins count too.
    """
    workers = Workers()
    phase: Callable[..., Awaitable[BrokerResults]]
    try:
        if scenario.rate:
            workers.start("subscribers", subscribers, scenario.kind, broker.port, scenario.filters)
            workers.start("devices", devices, scenario.kind, broker.port, scenario.clients, 0)
            phase = partial(at_rate, workers, rate=scenario.rate)
            warm_up_s = max(warm_up_s, scenario.clients / scenario.rate)  # every device publishes at least once
        else:
            workers.start("clients", closed_loop, scenario.kind, broker.port, scenario.clients, scenario.pause_s)
            phase = partial(one_at_a_time, workers)
        for name in workers.pids:
            await workers.receive(name)
        warm_up = await phase(broker._replace(slices=None), seconds=warm_up_s)
        additions = {key: warm_up[key] for key in ERRORS} | {"warm_up_publications": warm_up["publications"]}
        measure = partial(phase, broker, seconds=seconds, statuses=[])

        async def after_lead_in() -> BrokerResults:
            lead_in, results = await phase(broker, seconds=lead_in_s), await measure()
            return results | {key: lead_in[key] + results[key] for key in ERRORS}

        yield Contender(after_lead_in if lead_in_s else measure, additions)
        for name in workers.pids:
            workers.send(name, None)
    finally:
        await asyncio.to_thread(workers.close)


async def run_scenario(
    broker: RunningBroker, scenario: DeviceScenario, seconds: float, warm_up_s: float
) -> BrokerResults:
    """Measure one round of a scenario on a running broker."""
    async with _loaded(broker, scenario, seconds, warm_up_s) as contender:
        await contender.run_round()
    return contender.results()


def _takes_part(broker: str, name: str) -> bool:
    if broker in ("mosquitto-saving", "rabbitmq"):
        return name.startswith("persistent")
    return broker != "mosquitto" or name != "fleet"


def _start(
    broker: str, options: argparse.Namespace, directory: str, **sections: Any
) -> contextlib.AbstractAsyncContextManager[RunningBroker]:
    if broker.startswith("mosquitto"):
        return other_broker("mosquitto", directory, SAVING_MOSQUITTO if broker == "mosquitto-saving" else "")
    if broker == "rabbitmq":
        return rabbitmq.rabbitmq_broker(directory)
    command = "edge" if broker == "edge" else "up"
    checkout = options.baseline if broker == "baseline" else THIS_CHECKOUT
    return own_broker(command, directory, options.gather_ms, checkout, **sections)


async def _measure(name: str, brokers: list[str], options: argparse.Namespace) -> dict[str, BrokerResults]:
    """Start these brokers, and measure a scenario on them in alternating rounds."""
    contenders: dict[str, Contender] = {}
    async with contextlib.AsyncExitStack() as stack:
        for broker in brokers:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="kittiwake-devices-"))
            contenders[broker] = await stack.enter_async_context(_contender(name, broker, options, directory))
        for contender in list(contenders.values()) * options.rounds:
            await contender.run_round()
    return {broker: contender.results() for broker, contender in contenders.items()}


@contextlib.asynccontextmanager
async def _contender(name: str, broker: str, options: argparse.Namespace, directory: str) -> AsyncIterator[Contender]:
    if name == "fleet":
        async with _fleet(broker, options, directory) as contender:
            yield contender
    else:
        scenario = SCENARIOS[name]
        if scenario.kind is KittiwakeClient and broker == "mosquitto":
            scenario = scenario._replace(kind=RangeTopicClient)
        lead_in_s = LEAD_IN_S if broker == "rabbitmq" and options.rounds > 1 else 0
        async with (
            _start(broker, options, directory) as running,
            _loaded(running, scenario, options.seconds, options.warm_up or options.seconds / 2, lead_in_s) as contender,
        ):
            yield contender


@contextlib.asynccontextmanager
async def _fleet(broker: str, options: argparse.Namespace, directory: str) -> AsyncIterator[Contender]:
    """Prepare the scenario `fleet`. Its errors include those of the alarms and of the matched output."""
    from bench.common.webhooks import webhook_receiver  # the load generators import this module, and need no aiohttp

    scenario, warm_up_s = SCENARIOS["fleet"], options.warm_up or max(options.seconds / 2, fleet.WARM_UP_S)
    # After a shorter round, its segment would be sealed during another broker's turn, and not be counted.
    seconds = options.seconds if options.rounds == 1 else max(options.seconds, fleet.WARM_UP_S)
    posted: list[dict[str, Any]] = []
    async with (
        webhook_receiver(posted.append) as url,
        _start(broker, options, directory, **fleet.configure(directory, scenario.clients, url)) as running,
    ):
        async with _loaded(running, scenario, seconds, warm_up_s) as contender:
            yield contender
        additions = contender.additions
        phases = [additions["warm_up_publications"], *(one["publications"] for one in contender.rounds)]
        alarms = await fleet.check_alarms(posted, fleet.expected_alarms(scenario.clients, phases))
    checks = {"alarms": alarms, "output": fleet.check_output(directory, sum(phases))}
    additions |= {key: additions[key] + sum(one[key] for one in checks.values()) for key in ERRORS}
    additions |= {"alarms_posted": len(posted), "checks": checks}


def table_row(title: str, broker: str, results: BrokerResults) -> str:
    """Format one broker's results as a Markdown table row with the columns COLUMNS."""
    cpu = [results[column].get(key) for key in ("broker", "all") for column in ("cpu_us", "times_mosquitto")]
    latencies = map(results["delay_ms"].get, ("p50", "p99"))
    counts = map(results.get, ("batch", "missing", "wrong"))
    return table_line([title, broker, *cpu, *latencies, *counts, results["split"] if broker == "kittiwake" else None])


def _print_tables(results: Results, ratios: list[dict[str, Any]]) -> None:
    print(table_head(COLUMNS, 2))
    for name, found in results.items():
        print(*(table_row(SCENARIOS[name].title, *one) for one in found.items()), sep="\n")
    if ranges := [
        [name, broker, *("{} to {}".format(*own["ranges"][key]) if key in own["ranges"] else None for key in RANGES)]
        for name, found in results.items()
        for broker, own in found.items()
        if own["rounds"] > 1
    ]:
        print("", table_head(["range of the rounds", "broker", *RANGES], 2), *map(table_line, ranges), sep="\n")
    if ratios:
        print("", table_head(list(ratios[0]), 3), *(table_line(row.values()) for row in ratios), sep="\n")
    print(f"\n{environment()}")


def run_table(options: argparse.Namespace) -> int:
    """Run the chosen scenarios and print the results. Return 1 if Kittiwake lost or misdelivered a message."""
    brokers = options.brokers or [one for one in BROKERS if one != "baseline" or options.baseline]
    if command_of("mosquitto") is None and any(one.startswith("mosquitto") for one in brokers):
        raise SystemExit("bench.devices: --table compares with mosquitto, which is not installed")
    names = options.table or list(SCENARIOS)
    if "rabbitmq" in brokers and any(_takes_part("rabbitmq", name) for name in names) and not rabbitmq.is_installed():
        note = f"bench.devices: rabbitmq is not installed; `{rabbitmq.INSTALL}` installs it"
        if options.brokers:
            raise SystemExit(note)
        print(f"{note}. Skipping it.", file=sys.stderr)
        brokers.remove("rabbitmq")
    results: Results = {}
    for name in names:
        found = results[name] = {}
        taking_part = [one for one in brokers if _takes_part(one, name)]
        for group in [taking_part] if options.rounds > 1 else [[one] for one in taking_part]:
            found |= asyncio.run(_measure(name, group, options))
            for broker in group:
                print(name, broker, json.dumps(found[broker]), file=sys.stderr)
        for broker, own in found.items():
            own["times_mosquitto"] = {
                key: ratio(found, broker, "mosquitto", ("cpu_us", key)) for key in ("broker", "all")
            }
    ratios, goals = list(ratio_rows(results)), list(goal_rows(results))
    if options.json:
        print(json.dumps(results | {"ratios": ratios, "goals": goals, "environment": environment()}))
    else:
        _print_tables(results, ratios)
    own_results = [found[broker] for found in results.values() for broker in OWN if broker in found]
    return int(any(own["missing"] or own["wrong"] for own in own_results))
