"""Runs Kittiwake on Ray's AutoscalingCluster, raises and lowers the load, and prints what happened as JSON.

`test_growing.py` runs this module in its own process and network namespaces, because the fake node provider needs Ray's
default port. The arguments are an empty folder, the version of Ray's autoscaler (v1 or v2), and `store` or `files`.
"""

import asyncio
import contextlib
import copy
import itertools
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

from actors.broker.supervision.draining import count_actors
from actors.launch import launch, prepare_environment
from autoscaler.explain import text_of
from bench.common.servers import PostgresServer, unused_port
from cluster import KittiwakeError, connect
from cluster.config import ClientPort, Config, Metrics, MqttSettings, RaySettings, StoreSettings, Timing
from tests.support.autoscaling import layer
from tests.support.waiting import WAIT_LIMIT_S, deadline

CPUS = {1: 9, 2: 8}
"""A node's capacity in processes, by the fewest nodes. One connection point fits on the fewest, and four do not."""
CLIENTS = 120
"""Fewer than 100 idle clients are not rebalanced, and the layer does not grow while a connection point has none."""


def note(text):
    print(text, file=sys.stderr)


def start_ray(folder, version, workers):
    """Start a head without CPUs and `workers` nodes. Ray's autoscaler may add one more node."""
    assert os.getpid() == 1, "run this module through test_growing.py"
    (folder / "ray_bootstrap_config.yaml").write_text("{}")  # without it, the head queries cloud metadata addresses
    os.environ.update(HOME=str(folder), RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0", RAY_enable_worker_prestart="0")
    os.environ.update(RAY_memory_monitor_refresh_ms="0", RAY_enable_autoscaler_v2=str(int(version == "v2")))
    prepare_environment()
    from ray.autoscaler._private.fake_multi_node import node_provider as fake
    from ray.autoscaler.v2.instance_manager.config import AutoscalingConfig
    from ray.cluster_utils import AutoscalingCluster

    memory = {"object_store_memory": 80 << 20}
    worker = {"resources": {"CPU": CPUS[workers]} | memory, "min_workers": workers, "max_workers": workers + 1}
    types = {"ray.head.default": {"resources": {"CPU": 0}, "max_workers": 0}, "worker": worker}
    switches = ("use_node_id_as_ip", "disable_node_updaters", "disable_launch_config_check")
    steps = ("initialization", "setup", "head_setup", "worker_setup", "head_start_ray", "worker_start_ray")
    # Ray's wheel lacks the file of defaults that both AutoscalingCluster and the type `fake_multinode` read.
    provider = {"type": "external", "module": f"{fake.__name__}.FakeMultiNodeProvider", "launch_multiple": True}
    document = {
        "cluster_name": "growing",
        "provider": provider | dict.fromkeys(switches, True),
        "available_node_types": {name: one | {"node_config": {}} for name, one in types.items()},
        "head_node_type": "ray.head.default",
        "max_workers": workers + 1,
        "idle_timeout_minutes": 0.05,
        "auth": {},
        "file_mounts": {},
        "cluster_synced_files": [],
        **{f"{step}_commands": [] for step in steps},
    }
    AutoscalingConfig(copy.deepcopy(document))  # Ray's monitor would report an invalid document only in its log
    run = subprocess.check_call

    def unless_stop(command, **options):
        """Skip `ray stop`, which ends every Ray process that it can see. The end of the namespace ends ours."""
        return command[:2] == ["ray", "stop"] or run([*command, "--include-dashboard=false"], stdout=2, **options)

    with mock.patch.object(AutoscalingCluster, "_generate_config", return_value=document):
        cluster = AutoscalingCluster({"CPU": 0} | memory, {}, autoscaler_v2=version == "v2")
    with mock.patch("subprocess.check_call", unless_stop):
        cluster.start()


def write_policy(folder):
    """Write a policy that follows the number of clients, which does not depend on how busy the test host is."""
    points = layer({"type": "connections", "target_per_replica": CLIENTS // 4}, max_replicas=4, downscale_delay_s=4)
    policy = {"apiVersion": "kittiwake/v1", "kind": "ScalingPolicy", "metadata": {"name": "clients"}}
    policy |= {"evaluate_interval_s": 1, "look_back_period_s": 2, "guards": {"warmup_s": 1, "hold_peaks_s": 0}}
    (folder / "policy.yaml").write_text(json.dumps(policy | {"layers": {"connection_point": points}}))
    return str(folder / "policy.yaml")


async def until(admin, nodes, points, slices_each=0):
    """Wait until the cluster is calm with this many worker nodes and connection points, and return the workers."""
    begun_s = time.monotonic()
    while time.monotonic() < begun_s + WAIT_LIMIT_S:
        with contextlib.suppress(KittiwakeError):  # the coordinator is moving
            status = await admin.status()
            workers = [one for one in status["machines"] if one["cpus"]]
            states = [one["state"] for one in status["members"] if one["layer"] == "connection_point"]
            is_calm = (status["operation"] or {}).get("state") != "running" and not status["drains"]
            is_spread = all(len(one["slices"]) >= slices_each for one in workers)
            if is_calm and is_spread and len(workers) == nodes and states == ["serving"] * points:
                note(f"{nodes} nodes, {points} connection points: {time.monotonic() - begun_s:.0f} s")
                return workers
        await asyncio.sleep(0.25)
    raise TimeoutError(f"{json.dumps(status)}\n{text_of(await admin.autoscaler(count=20))}")


async def story(config, fewest):
    received, arrivals, done = [], [], asyncio.Event()

    async def read(subscription):
        async for one in subscription:
            received.append(one.attributes["n"])
            arrivals.append(time.monotonic())

    async def publish(client):
        sent = 0
        while not done.is_set():
            await client.publish({"n": sent})
            sent += 1
            await asyncio.sleep(0.02)
        return sent

    async with launch(config) as broker:
        admin, url = broker.admin, broker.endpoints[0]
        async with connect(url, client_id="lab", durable=True) as lab, connect(url) as station:
            reading = asyncio.create_task(read(await lab.subscribe("n >= 0")))
            publishing = asyncio.create_task(publish(station))
            await until(admin, fewest, 1)
            async with contextlib.AsyncExitStack() as crowd:
                for _ in range(CLIENTS):
                    await crowd.enter_async_context(connect(url))
                await until(admin, fewest + 1, 4)
                # The drain should have slices to move. With a store, the coordinator gives the new node its share by
                # itself, and a request from here would race with those moves, which change the slots.
                if config.store.url is None:
                    await admin.scale(replace=[("matcher", 0), ("exit_point", 0)])
                grown = await until(admin, fewest + 1, 4, slices_each=1)
            workers = await until(admin, fewest, 1)
            explained = await admin.autoscaler(count=50)
            note(text_of(explained | {"decisions": []}))
            for operation in await admin.transitions():
                note(f"{operation['state']}: {operation['wanted']}")
            coordinators = [next(one["node"] for one in workers if one["coordinator"])]
            if config.store.url is not None:
                begun_s = time.monotonic()
                (machine,) = await admin.drain(coordinators[0], timeout_s=WAIT_LIMIT_S, progress=note)
                note(f"{machine['state']} in {time.monotonic() - begun_s:.1f} s")
                assert (machine["state"], count_actors()[machine["node"]]) == ("drained", 0)
                coordinators += [one["node"] for one in (await admin.status())["machines"] if one["coordinator"]]
            done.set()
            sent = await publishing
            async with deadline():
                while len(received) < sent:
                    await asyncio.sleep(0.05)
            reading.cancel()
        return {
            "sent": sent,
            "exact": received == list(range(sent)),
            "longest_pause_s": max(later - earlier for earlier, later in itertools.pairwise(arrivals)),
            "coordinators": coordinators,
            "slices": [[len(one["slices"]) for one in nodes] for nodes in (grown, workers)],
            "actions": [one["action"] for one in explained["nodes"]["decisions"]],
        }


def main(folder, version, state):
    fewest = 2 if state == "store" else 1
    with contextlib.ExitStack() as stack:
        url = stack.enter_context(PostgresServer()).new_database() if state == "store" else None
        start_ray(folder, version, fewest)
        config = Config(
            name="growing",
            data_directory=str(folder / "data"),
            autoscaler=write_policy(folder),
            client_port=ClientPort(port=unused_port(), shared=True),
            mqtt=MqttSettings(enabled=False),
            metrics=Metrics(enabled=False),
            store=StoreSettings(url=url),
            timing=Timing(role_lost_ms=20_000, machine_lost_ms=20_000, client_ping_ms=10_000),
            ray=RaySettings(
                address="127.0.0.1:6379",
                lane_host="127.0.0.1",
                cpus_per_role=1,
                spares=2,
                start_timeout_s=60,
                grow=True,
            ),
        )
        print(json.dumps(asyncio.run(story(config, fewest))))


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
