"""On real Ray clusters, the autoscaler scales layers out and in with the load, without losing messages."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml

from actors.launch import Broker, launch
from actors.lifecycle.reloading import describe_file, difference_lines, reload_file, reloading
from actors.storage.recording import Recording
from cluster import connect
from cluster.config import ClientPort, Config, Metrics, ProcessSettings, load_config
from cluster.errors import ConfigError
from tests.live.ray_nodes import ray_cluster
from tests.live.traffic import traffic
from tests.support.processes import PATIENT, printed
from tests.support.waiting import deadline

pytestmark = [
    pytest.mark.live,
    # Ray emits these warnings on import and at shutdown.
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

CONFIGS = Path(__file__).parents[2] / "configs"
LOAD = {"utilization", "slo delay", "slo subscribing", "queue"}
CONFIGURED = {"connection_point": 2, "access_point": 2, "matcher": 3, "exit_point": 2}
LIGHTER = 10
"""The divisor for utilization targets. The lower limits must stay above the 1 to 2 % that an idle slice uses here."""
QUICKEN = 60
LOOK_BACK_S, WARMUP_S, UPSCALE_DELAY_S = 4, 2, 1.5
"""Durations after quickening, which would otherwise shorten them to one metrics interval of 250 ms.

Utilization includes the time that a slice waits for a core, so on a busy host single intervals of an idle slice exceed
the lightened targets. Each such interval would start another resize, or restart the wait before a scale-in.
"""

POLICY = """\
apiVersion: kittiwake/v1
kind: ScalingPolicy
metadata: {name: lively}
evaluate_interval_s: 0.5
metrics_interval_s: 0.5
look_back_period_s: 1
layers:
  matcher:          # by what does not depend on the machine
    max_replicas: 2
    triggers: [{type: memory, metric: subscriptions, target_per_replica: 100}]
    upscale_delay_s: 0
    downscale_delay_s: 1
    behavior: {scale_up: {policies: []}, scale_down: {stabilization_window_s: 1, policies: []}}
guards: {warmup_s: 1, min_gain: 0}
"""


async def until_matchers(broker: Broker, count: int) -> dict[str, Any]:
    """Wait for `count` matchers and no operation in progress, then return the autoscaler's explanation."""
    async with deadline():
        while True:
            found = await broker.admin.autoscaler("explain", count=100)
            if found["observed"].get("matcher") == count and not found["requested"]:
                return found
            await asyncio.sleep(0.1)


def test_it_follows_the_load_and_nothing_is_lost(tmp_path: Path) -> None:
    policy = tmp_path / "lively.yaml"
    policy.write_text(POLICY)
    config = Config(
        name="lively",
        data_directory=str(tmp_path / "data"),
        client_port=ClientPort(port=0),
        timing=PATIENT,
        metrics=Metrics(port=0),
        autoscaler=str(policy),
        processes=ProcessSettings(placement="shared"),  # the second matcher joins and leaves a serving process
    )

    async def story() -> dict[str, Any]:
        async with launch(config) as broker:
            await until_matchers(broker, 1)
            async with traffic(broker), connect(broker.endpoints[0]) as client:
                group = await client.subscribe_many([f"nothing == {number}" for number in range(120)])
                await until_matchers(broker, 2)
                await group.close()
                await until_matchers(broker, 1)
            return await broker.admin.autoscaler("explain", count=100)

    found = asyncio.run(story())
    done = [one for one in found["decisions"] if one["outcome"] == "done"]
    assert [one["decision"]["targets"] for one in done] == [{"matcher": 2}, {"matcher": 1}]
    recorded = [signals for _, signals in Recording(tmp_path / "data" / "signals")]
    assert {signals.sizes["matcher"] for signals in recorded} == {1, 2}
    assert any(signals.delay is not None and sum(signals.delay) for signals in recorded)


@pytest.mark.slow
def test_a_reload_applies_a_changed_policy_and_refuses_an_invalid_one(tmp_path: Path) -> None:
    policy, path = tmp_path / "lively.yaml", tmp_path / "broker.yaml"
    policy.write_text(POLICY)
    ports = {section: {"port": 0} for section in ("client_port", "mqtt", "metrics")}
    settings = {"data_directory": "data", "autoscaler": policy.name, "timing": msgspec.to_builtins(PATIENT)}
    path.write_text(yaml.safe_dump(ports | settings))
    config = load_config(path)

    async def story() -> None:
        async with launch(config) as broker, reloading(config, describe_file(str(path)), print):
            assert await reload_file(config, str(path)) == ([], [], [])
            policy.write_text(POLICY.replace("max_replicas: 2", "max_replicas: many"))
            with pytest.raises(ConfigError, match=r"lively.yaml:9: layers.matcher.max_replicas"):
                await reload_file(config, str(path))
            policy.write_text(POLICY.replace("metrics_interval_s: 0.5", "metrics_interval_s: 0.25"))
            assert await reload_file(config, str(path)) == ([], ["the scaling policy"], [])
            policy.write_text(POLICY.replace("max_replicas: 2", "max_replicas: 2\n    min_replicas: 2"))
            assert await reload_file(config, str(path)) == (["the scaling policy"], [], [])
            await until_matchers(broker, 2)
            assert await difference_lines(config, str(path)) == []

    asyncio.run(story())


def lightened(directory: Path) -> Path:
    """Write a copy of configs/cluster.yaml whose policy reacts to a light load, and return its path.

    Utilization targets are divided by LIGHTER, and each layer grows by at most one slice. Busy host cores do not block
    scaling.
    """
    cluster = yaml.safe_load((CONFIGS / "cluster.yaml").read_text(encoding="utf-8"))
    policy = yaml.safe_load((CONFIGS / cluster["autoscaler"]).read_text(encoding="utf-8"))
    for name, layer in policy["layers"].items():
        layer["max_replicas"] = CONFIGURED[name] + 1
        layer["upscale_delay_s"] = UPSCALE_DELAY_S * QUICKEN
        for trigger in layer["triggers"]:
            if trigger["type"] == "utilization":
                trigger |= {key: trigger[key] / LIGHTER for key in ("target", "min", "max")}
    policy["look_back_period_s"] = LOOK_BACK_S * QUICKEN
    policy["guards"] |= {"require_placeable": False, "warmup_s": WARMUP_S * QUICKEN}
    cluster["timing"]["role_lost_ms"] = PATIENT.role_lost_ms
    (directory / cluster["autoscaler"]).write_text(yaml.safe_dump(policy), encoding="utf-8")
    path = directory / "cluster.yaml"
    path.write_text(yaml.safe_dump(cluster), encoding="utf-8")
    return path


@pytest.mark.slow
def test_the_ready_cluster_and_policy_follow_a_load_that_rises_and_falls_tenfold(tmp_path: Path) -> None:
    """Run the benchmark on the shipped configuration, tuned for a light load, on an external Ray cluster (`address:
    auto`). The benchmark overrides ports and data directory, speeds up the policy, and checks deliveries by brute
    force.
    """
    plot = tmp_path / "tenfold.png"
    command = [
        *(sys.executable, "-m", "bench.autoscale", "--pattern", "tenfold", "--config", str(lightened(tmp_path))),
        *("--on-ray", "--seconds", "15", "--peak", "1500", "--quicken", str(QUICKEN), "--subscriptions", "1000"),
        *("--clients", "4", "--after", "120", "--until-shrunk", "--plot", str(plot), "--json"),
    ]
    with ray_cluster(head_cpus=24, workers=0) as cluster:
        said = printed(command, environment=os.environ | {"RAY_ADDRESS": cluster.address})
    (run,) = json.loads(said.splitlines()[-1])["runs"]
    assert (run["lost"], run["doubled"], run["out_of_order"], run["oracle_differences"]) == (0, 0, 0, 0)
    assert (run["policy"], run["config"], run["not_done"]) == ("balanced", "cluster.yaml", 0)
    assert min(run["published"], run["notifications"]) > 5000
    sizes = [found for _, found in run["sizes"]]
    firsts: dict[str, int] = {}
    for change in run["changes"]:
        for layer, one in change["layers"].items():
            firsts.setdefault(layer, one["from"])
    assert firsts.items() <= CONFIGURED.items(), "it began as configured"
    steps = [change for one in run["changes"] for change in one["layers"].values()]
    grown = [one for one in steps if one["to"] > one["from"]]
    assert grown, "it grew"
    assert all(set(one["triggers"]) & LOAD for one in grown), f"for load, {grown}"
    assert sum(sizes[-1].values()) < max(sum(one.values()) for one in sizes), f"and shrank again, {sizes}"
    assert all(one["exit_point"] >= -(-one["matcher"] // 4) for one in sizes)
    assert plot.stat().st_size > 10_000
