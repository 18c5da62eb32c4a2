"""Starts, attaches to, replaces and stops a cluster that outlives the command that started it.

A cluster is detached if it has both `store.url` and `ray.address`. The coordinator's lease shows whether the cluster
runs, so attaching and stopping need no connection to Ray. `startup/run_record.py` describes the documents involved.
"""

import asyncio
import contextlib
import importlib
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec

from actors.broker.clients.admin_client import admin_of, open_admin
from actors.broker.process.logs import Info
from actors.broker.process.release import RELEASE, release_of
from actors.broker.startup.obstacles import check_start
from actors.broker.startup.progress import StepProgress
from actors.broker.startup.ray_facts import coordinator_actors, kill_actors
from actors.broker.startup.ray_output import ray_output
from actors.broker.startup.run_files import RunFile, forget_run_file
from actors.broker.startup.run_record import (
    DEAD_S,
    POLL_S,
    NotRunning,
    changed_keys,
    delete_record,
    has_coordinator,
    is_stop_requested,
    launch_lock,
    locate,
    read_record,
    request_stop,
)
from actors.broker.storage.lease import read_lease, run_id
from actors.broker.storage.shared_store import SharedStore, open_store
from actors.broker.storage.store_import import check_imported
from actors.broker.storage.stored_users import check_stored_users
from actors.launch import Broker, broker_of, init_ray, join_output, prepare_environment, start_cluster, with_policy
from actors.services.sinks.supervisor import reloaded_sinks, wait_for_receivers
from actors.services.web.console.key import ensure_key
from autoscaler.policy import ScalingPolicy
from cluster.config import Config
from cluster.config.changes import PAYLOAD_KEYS, POLICY, is_live, with_changes
from cluster.coordinator.start_gate import SINKS
from cluster.errors import KittiwakeError
from cluster.readings.devices import with_devices

RESTART_S = 45.0
"""How long to wait for Ray to restart a coordinator that has no standby."""
STOPPING_S = 120.0
"""How long a coordinator may take to stop its cluster."""
LAST_STEPS_S = 80.0
"""How long a stopping coordinator may take after it has released its lease, mainly to seal the matched output."""


async def start_or_attach(
    config: Config,
    *,
    fresh: bool,
    say: Callable[[str], None],
    replace: bool = False,
    prepare: Callable[[], None] = lambda: None,
) -> Broker:
    """Start the cluster unless it is running, and return once it serves. The caller's exit does not affect it.

    Args:
        fresh: Discard the state of an earlier cluster.
        say: Receives progress messages and warnings, from any thread.
        replace: Take over from the running cluster, if that is on another Ray.
        prepare: Called before any data are changed, unless the command only attaches.

    Raises:
        KittiwakeError: The store or Ray is unusable, the cluster did not start, or `fresh` is set and it is running.
    """
    config, policy = with_policy(config)
    config = with_devices(config)
    progress = StepProgress(say)
    try:
        with open_store(config) as store:
            progress.step("waiting for another `kittiwake up` to finish")
            async with launch_lock(store):
                check_imported(store, config, fresh=fresh)
                check_stored_users(store, config, say)
                progress.step("looking for a running coordinator")
                run = await _running(store, DEAD_S)
                if run is None or replace:
                    store.check_durable()
                    await check_start(config)
                    await asyncio.to_thread(prepare)
                run = run or await _start(store, config, policy, fresh, progress, say)
                if replace and run is not None and await _replace(store, config, policy, run, progress, say):
                    run = None
        if run is not None:  # the cluster was running already, and has not been replaced
            if fresh:
                raise KittiwakeError(f"cluster {config.name!r} is running: `kittiwake stop` must precede --fresh")
            say(Info(f"attached to the running cluster {config.name!r}"))
        progress.step("waiting until the cluster serves")
        broker = await _wait_until_serving(config)
        if run is not None and (release := release_of(await broker.status())) != RELEASE:
            message = (
                f"NOT UPGRADED: the cluster runs {release}, not {RELEASE}, so its settings were not compared. "
                "`kittiwake up --replace` upgrades it if ray.address names a second Ray cluster with this release"
            )
            if replace:
                raise KittiwakeError(message)
            say(message)
        elif run is not None:
            for line in _change_warnings(run, config, policy, await _reloaded_settings(config, run)):
                say(line)
        await wait_for_receivers(broker.admin, say)
        return broker
    finally:
        progress.done()


async def _running(store: SharedStore, timeout_s: float) -> RunFile | None:
    """Return the record of the cluster if its coordinator is alive. A cluster that is stopping is waited for."""
    # After a stop, the record may be that of a replacement.
    while (run := read_record(store)) is not None and is_stop_requested(store, run):
        if not await _wait_for_stop(store, run):
            return None
    return run if run is not None and await has_coordinator(store, timeout_s) else None


async def _start(
    store: SharedStore,
    config: Config,
    policy: ScalingPolicy | None,
    fresh: bool,
    progress: StepProgress,
    say: Callable[[str], None],
) -> RunFile | None:
    """Start the cluster and return None, or return the record of a cluster that Ray has revived meanwhile."""
    join_output(config).close()  # fail early if the output is unusable
    progress.step("connecting to Ray")
    async with _connected(config) as ray:
        if (earlier := read_record(store)) is not None:
            progress.step("waiting for Ray to restart the coordinator")
            if await asyncio.to_thread(coordinator_actors) and (run := await _running(store, RESTART_S)):
                return run
            say("the cluster's coordinator is gone; restarting the cluster")
            request_stop(store, earlier)  # in case a machine of the earlier run comes back
            delete_record(store, earlier)
        await asyncio.to_thread(kill_actors)
        await _wait_for_capacity(ray, config, fresh, progress, say)
        ensure_key(config)
        try:
            await start_cluster(ray, config, [], fresh, policy, None, progress, [SINKS])
        except BaseException:
            await _discard_start(store)
            raise
    return None


async def _wait_for_capacity(
    ray: Any, config: Config, fresh: bool, progress: StepProgress, say: Callable[[str], None]
) -> None:
    """Wait for the nodes that are still booting, because a process that is placed on a full node never starts."""
    from actors.broker.startup.replacement import plan_processes  # imports Ray

    # With `ray.grow` or without any CPUs, only the started coordinator makes Ray's autoscaler add nodes.
    if not config.ray.grow and (await asyncio.to_thread(ray.cluster_resources)).get("CPU"):
        progress.step("waiting until Ray's nodes have CPUs for all processes")
        try:
            await plan_processes(config, fresh=fresh)
        except KittiwakeError as error:
            say(f"{error}; trying to start anyway")


async def _discard_start(store: SharedStore) -> None:
    await asyncio.to_thread(kill_actors)
    if (failed := read_record(store)) is not None:
        delete_record(store, failed)


async def _replace(
    store: SharedStore,
    config: Config,
    policy: ScalingPolicy | None,
    old: RunFile,
    progress: StepProgress,
    say: Callable[[str], None],
) -> bool:
    """Replace the running cluster as `startup/replacement.py` describes. Return False if it runs on this Ray."""
    progress.step("connecting to Ray")
    async with _connected(config) as ray:
        from actors.broker.startup.replacement import Replacement  # imports Ray
        from actors.broker.storage.upgrade import format_report

        if read_lease(store.postgres).node in {node["NodeID"] for node in await asyncio.to_thread(ray.nodes)}:
            say(f"nothing is replaced, because the cluster already runs on the Ray at {config.ray.address}")
            return False
        await check_budgets(config, old)
        for line in await asyncio.to_thread(format_report, config):
            say(Info(line))
        join_output(config).close()
        replacement = Replacement(config, run_id(bytes.fromhex(old.secret)))
        await asyncio.to_thread(kill_actors)  # those of a command that was killed
        for is_last_attempt in (False, True):
            try:
                await start_cluster(ray, config, [], False, policy, None, progress, [SINKS], replacement)
                break
            except BaseException as error:
                if replacement.is_switching and not isinstance(error, KittiwakeError):
                    raise  # after Ctrl-C, the new coordinator finishes the switch by itself
                await asyncio.to_thread(kill_actors)
                if not is_stop_requested(store, old) and read_lease(store.postgres).run == replacement.predecessor:
                    say("NOT REPLACED: the running cluster has not been changed")
                    raise
                if is_last_attempt or not replacement.is_switching:
                    await _discard_start(store)
                    say("NOT SERVING: the old cluster has stopped; correct the error, and run `kittiwake up`")
                    raise
                say(f"{error}; trying once more")
    say(Info(f"replaced the running cluster {config.name!r}; you can now stop its former Ray"))
    return True


async def check_budgets(config: Config, old: RunFile) -> None:
    """Raise KittiwakeError if `config` lowers a memory budget so far that stored queues or rule state would be cut."""
    running = await _reloaded_settings(config, old)
    for section, key, gauge, space in (
        ("durable", "total_bytes", "durable_bytes", config.durable.total_bytes),
        ("folding", "bytes", "fold_bytes", config.folding.exact_bytes),
    ):
        former = running.get(section, {}).get(key, 0)
        if getattr(getattr(config, section), key) < former:
            members = (await admin_of(old, config=config).status())["members"]
            if (held := max(row.get("counters", {}).get(gauge, 0) for row in members)) > space:
                raise KittiwakeError(
                    f"NOT REPLACED: a connection point holds {held:,} bytes, but the new {section}.{key} has space "
                    f"for {space:,}, so data would be lost; raise it, for example to the running cluster's {former}"
                )


@contextlib.asynccontextmanager
async def _connected(config: Config) -> AsyncIterator[Any]:
    prepare_environment()
    ray: Any = await asyncio.to_thread(importlib.import_module, "ray")
    with ray_output(show_deaths=False):
        await init_ray(ray, config)
        try:
            yield ray
        finally:
            await asyncio.to_thread(ray.shutdown)


async def _reloaded_settings(config: Config, run: RunFile) -> dict[str, Any]:
    """Return the settings of the running cluster, or those of its start if its coordinator does not answer."""
    settings = run.settings or {}
    with contextlib.suppress(KittiwakeError, msgspec.ValidationError):
        sinks = await asyncio.to_thread(reloaded_sinks, config)
        changes = (await open_admin(config).configuration(with_changes=True))["changes"]
        settings = msgspec.to_builtins(with_changes(msgspec.convert(settings, Config), changes))
        settings[POLICY] = changes.get(POLICY)
        settings |= {} if sinks is None else {"sinks": msgspec.to_builtins(sinks)}
    return settings


def _change_warnings(run: RunFile, config: Config, policy: ScalingPolicy | None, settings: dict[str, Any]) -> list[str]:
    """Return a warning if the running cluster has other `settings` or another scaling policy."""
    running = settings.pop(POLICY, None) or run.policy
    keys = list(changed_keys(settings, msgspec.to_builtins(config)))
    if running is not None and policy is not None:
        keys += changed_keys(running, msgspec.json.decode(msgspec.json.encode(policy)), "the policy's ")
    if not keys:
        return []
    advice = "; `kittiwake scale` changes layer sizes at once" if any(key.startswith("layers.") for key in keys) else ""
    is_reloadable = all(is_live(key) or key.startswith((*PAYLOAD_KEYS, "the policy's ")) for key in keys)
    commands = "`kittiwake reload`" if is_reloadable else "`kittiwake stop` and then `kittiwake up`"
    return [
        f"NOT APPLIED: the configuration differs from the running cluster's in {', '.join(keys)}. "
        f"To apply it, run {commands}{advice}"
    ]


async def _wait_until_serving(config: Config) -> Broker:
    """Return the serving cluster. Raises NotRunning if it is stopped meanwhile, and otherwise KittiwakeError."""
    deadline, has_run = time.monotonic() + config.ray.start_timeout_s, False
    while True:
        try:
            await asyncio.to_thread(locate, config)
            has_run = True
            admin = open_admin(config)
            status = await admin.status()
            if status["state"] == "serving" and status["users"]["version"] is not None:
                return broker_of(config, admin, status)
            reason = f"its state is {status['state']}"
        except KittiwakeError as error:
            if has_run and isinstance(error, NotRunning):
                raise
            reason = str(error)
        if time.monotonic() > deadline:
            raise KittiwakeError(f"cluster {config.name!r} does not serve: {reason}")
        await asyncio.sleep(POLL_S)


async def stop_detached(config: Config, say: Callable[[str], None]) -> None:
    """Stop the cluster, and return once its coordinator has finished. Raises KittiwakeError if it is not running."""
    run = await asyncio.to_thread(locate, config)
    with open_store(config) as store:
        request_stop(store, run)
        say(f"ending cluster {config.name!r}")
        if not await _wait_for_stop(store, run):
            say("no coordinator has finished the shutdown; ending the remaining processes through Ray")
            async with launch_lock(store):
                if (record := read_record(store)) is not None and record.secret == run.secret:
                    delete_record(store, run)
                    await _kill_remains(config, say)
    forget_run_file(config)


async def _wait_for_stop(store: SharedStore, run: RunFile) -> bool:
    """Wait while a coordinator is stopping the cluster, and return whether it has finished."""
    begun_s = changed_s = time.monotonic()
    last_lease = None
    while (record := await asyncio.to_thread(read_record, store)) is not None and record.secret == run.secret:
        lease = await asyncio.to_thread(read_lease, store.postgres)
        if lease != last_lease:  # the coordinator is alive as long as its lease changes
            last_lease, changed_s = lease, time.monotonic()
        timeout_s = LAST_STEPS_S if lease.released else DEAD_S + store.longer_lease_s
        if time.monotonic() > min(changed_s + timeout_s, begun_s + STOPPING_S):
            return False
        await asyncio.sleep(POLL_S)
    return True


async def _kill_remains(config: Config, say: Callable[[str], None]) -> None:
    try:
        async with _connected(config):
            await asyncio.to_thread(kill_actors)
    except KittiwakeError as error:
        say(f"{error}. Processes on the surviving machines may still run; the next `kittiwake up` ends them")
