"""On real Ray clusters, the autoscaler scales layers out and in with the load, without losing messages."""

import asyncio
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml

from actors.broker.storage.recording import Recording
from actors.launch import Broker, launch
from actors.tools.lifecycle.reloading import describe_file, difference_lines, reload_file, reloading
from autoscaler.policy_file import load_policy
from cluster import connect
from cluster.config import ClientPort, Config, Metrics, ProcessSettings, load_config
from cluster.errors import ConfigError
from tests.live.ray_nodes import ray_cluster
from tests.live.traffic import traffic
from tests.support.processes import PATIENT
from tests.support.waiting import deadline

pytestmark = [
    pytest.mark.live,
    # Ray emits these warnings on import and at shutdown.
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

CONFIGS = Path(__file__).parents[2] / "configs"
LOAD = {"load", "slo delay", "slo subscribing", "queue"}
CONFIGURED = {"connection_point": 2, "access_point": 2, "matcher": 3, "exit_point": 2}
LIGHTER = 10
"""The divisor for load targets. The lower limits must stay above the 1 to 2 % that an idle slice uses here."""
QUICKEN, INTERVAL_S = 60, 0.25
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


def quickened(value: Any) -> Any:
    """Return a part of a policy with its durations divided by QUICKEN, but no shorter than INTERVAL_S."""
    if isinstance(value, list):
        return list(map(quickened, value))
    if not isinstance(value, dict):
        return value
    return {
        key: one and max(one / QUICKEN, INTERVAL_S) if key.endswith("_s") else quickened(one)
        for key, one in value.items()
    }


def lightened(directory: Path, ray_address: str) -> Config:
    """Return configs/cluster.yaml on free ports and without logins, with a policy that reacts to a light load.

    Load targets are divided by LIGHTER, and each layer grows by at most one slice. The connection points stay,
    so that no client moves. Busy host cores do not block scaling.
    """
    cluster = yaml.safe_load((CONFIGS / "cluster.yaml").read_text(encoding="utf-8"))
    shipped = msgspec.to_builtins(load_policy(CONFIGS / cluster["autoscaler"]))
    policy = quickened(shipped) | {"look_back_period_s": LOOK_BACK_S}
    for name, count in CONFIGURED.items():
        layer = policy["layers"][name]
        layer |= {"max_replicas": count + 1, "upscale_delay_s": UPSCALE_DELAY_S}
        for trigger in layer["triggers"]:
            if trigger["type"] == "load":
                trigger |= {key: trigger[key] / LIGHTER for key in ("target", "min", "max")}
    policy["layers"]["connection_point"] |= dict.fromkeys(("min_replicas", "max_replicas"), 2)
    policy["guards"] |= {"require_placeable": False, "warmup_s": WARMUP_S}
    policy["forecast"]["horizon"] = INTERVAL_S
    (directory / cluster["autoscaler"]).write_bytes(msgspec.json.encode(policy))
    del cluster["users"], cluster["lanes"]
    cluster |= {section: {"port": 0} for section in ("client_port", "mqtt", "metrics")}
    cluster |= {"data_directory": "data", "rebalancing": {"automatic": False}}
    cluster["ray"]["address"], cluster["timing"]["role_lost_ms"] = ray_address, PATIENT.role_lost_ms
    (directory / "cluster.yaml").write_text(yaml.safe_dump(cluster), encoding="utf-8")
    return load_config(directory / "cluster.yaml")


async def until_step(broker: Broker, direction: int, after: int = 0) -> tuple[int, set[str]]:
    """Wait until an operation later than `after` has grown (1) or shrunk (-1) a layer. Return it and its triggers."""
    async with deadline(2):
        while True:
            for entry in (await broker.admin.autoscaler("explain", count=100))["decisions"]:
                is_new, targets = (
                    entry["outcome"] == "done" and entry["operation"] > after,
                    entry["decision"]["targets"],
                )
                for layer in entry["decision"]["layers"] if is_new else ():
                    if direction * (targets.get(layer["layer"], layer["size"]) - layer["size"]) > 0:
                        wishes = [one for one in layer["proposals"] if (one["wish"] or 0) > layer["size"]]
                        return entry["operation"], {one["trigger"] for one in wishes}
            await asyncio.sleep(0.2)


@pytest.mark.slow
def test_the_ready_cluster_and_policy_follow_a_load_that_rises_and_falls(tmp_path: Path) -> None:
    async def story(config: Config) -> set[str]:
        async with launch(config) as broker:
            shrunk, _ = await until_step(broker, -1)  # the configured size is too large for an idle cluster
            async with traffic(broker) as background, connect(broker.endpoints[0]) as client:
                growth = asyncio.create_task(until_step(broker, 1, shrunk))
                while not growth.done():
                    await client.publish_many([{"o3": 50}] * 1000)  # no filter of the traffic matches these
                    await asyncio.sleep(0.01)
                grown, triggers = growth.result()
                background.slowness = 40  # at full speed, it exceeds the lightened targets on a slow machine
                await until_step(broker, -1, grown)
                background.slowness = 1
        return triggers

    with ray_cluster(head_cpus=24, workers=0) as cluster:
        assert asyncio.run(story(lightened(tmp_path, cluster.address))) & LOAD
