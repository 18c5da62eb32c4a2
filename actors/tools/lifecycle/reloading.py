"""Checks a configuration file, and applies it to a running cluster.

`kittiwake reload` and the SIGHUP handler both call `reload_file`, which validates everything before it sends the
changes to the coordinator. The coordinator validates them again, stores them, and sends them to the connection points.
The process that runs the web server follows the coordinator, and the sinks follow `services/sinks/supervisor.py`.
"""

import asyncio
import contextlib
import logging
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from actors.broker.clients.admin_client import admin_of, run_file_of
from actors.broker.edge.settings import load_edge_settings
from actors.broker.process.logs import Info
from actors.broker.process.release import RELEASE, release_of
from actors.broker.process.streams import has_terminal
from actors.broker.startup.run_files import ConfigFile, RunFile, read_run_file, write_run_file
from actors.services.pipeline.checking import check_derived
from actors.services.sinks.supervisor import NOT_STARTED, reloaded_sinks, request_reload, wait_for_start
from actors.services.web.map_files import file_fingerprints
from cluster.admin import Admin
from cluster.config import Config, load_config, read_yaml
from cluster.config.changes import (
    PAYLOAD_KEYS,
    PIPELINE_TABLES,
    POLICY,
    differing,
    fingerprints,
    is_certificate,
    is_live,
    values_by_key,
    with_changes,
)
from cluster.errors import ConfigError, KittiwakeError
from cluster.helpers.files import stamp_of
from cluster.messages.conditions import restart_warning
from cluster.messages.documents import ClusterStatus

MARKER_FILE = "reloaded"
"""A file in the data directory that each reload rewrites, so that the launcher need not poll the coordinator."""
FOLLOW_S = 0.5
APPLY_S = 30.0
POLL_S = 0.05


class Plan(NamedTuple):
    """How a file differs from a running cluster."""

    config: Config
    live: list[str]
    """The keys that a reload applies."""
    restart: list[str]
    """The keys that need a restart."""
    policy: dict[str, Any] | None = None
    """The scaling policy in the file, if the cluster can reload one."""


class Outcome(NamedTuple):
    applied: list[str]
    needs_restart: list[str]
    problems: list[str]
    """What has been accepted, but is not in effect yet."""

    def lines(self, path: str) -> list[str]:
        applied = f"applied {listed(self.applied)}" if self.applied else "no setting was applied"
        restart = [f"NOT APPLIED, needs a restart: {listed(self.needs_restart)}"] if self.needs_restart else []
        if any(key.startswith("layers.") for key in self.needs_restart):
            restart.append("`kittiwake scale` changes the size of a layer without a restart")
        summary = applied if self.applied or restart else "no changes"
        return [Info(f"reloaded {path}: {summary}"), *restart, *self.problems]


def listed(keys: list[str], most: int = 50) -> str:
    return ", ".join(keys[:most]) + (f" and {len(keys) - most} more" if len(keys) > most else "")


def check_files(config: Config) -> None:
    """Validate the certificates, payload rules, web files and secrets that a configuration names.

    Nothing is written, and no port or connection is opened. Raises ConfigError.
    """
    from actors.broker.startup.obstacles import check_settings
    from actors.services.sinks.files import check_secrets, url_of

    check_settings(config)
    if config.web.enabled:
        with contextlib.suppress(ModuleNotFoundError):  # an edge is installed without the web server
            from actors.services.web import listening

            listening.check_files(config)
    for name, sink in config.sinks.items() if config.ray.address is None else ():
        check_secrets(name, sink)
    if config.ray.address is None and (pipeline := config.pipeline) and pipeline.supervised and pipeline.postgres:
        url_of(pipeline.postgres)


def describe_file(path: str | None) -> ConfigFile:
    """Return what a launcher records about its configuration file. Raises ConfigError."""
    config = load_config(path, checks_location=False)
    absolute = path and str(Path(path).absolute())
    return ConfigFile(absolute, _file_fingerprints(config, path), web_files=file_fingerprints(config.web))


def _file_fingerprints(config: Config, path: str | None) -> dict[str, str]:
    document = msgspec.to_builtins(config) | msgspec.to_builtins(load_edge_settings(path))
    if config.autoscaler is not None:
        with contextlib.suppress(ConfigError):  # reported when the policy is loaded
            document[POLICY] = repr(read_yaml(config.autoscaler))
    return fingerprints(document)


def _plan(
    run: RunFile, cluster: Config, running: dict[str, str], path: str, remark: Callable[[str], object] | None = None
) -> Plan:
    """Compare a file with `running`, the hash of each setting in effect. Blocking; raises KittiwakeError.

    Settings that need a restart are compared with the file as it was at the start, because options such as `--port`
    and the scaling policy override them.
    """
    if read_yaml(path) is None:
        raise ConfigError(f"{path} is empty, perhaps because it is being saved; `{{}}` stands for the defaults")
    config = load_config(path, checks_location=False, remark=remark)
    # There are two comparisons. `former` against `written` shows what was edited in the file, and decides what needs a
    # restart. `running` against `wanted` shows what differs from the cluster, and decides what is applied.
    if run.file is not None:
        former, written = run.file.fingerprints, _file_fingerprints(config, path)
    else:  # no launcher has recorded the file, so the cluster's settings stand in for it
        from actors.launch import with_policy
        from autoscaler.policy import ScalingPolicy

        former = running if cluster.is_detached else fingerprints(run.settings or {})
        started = None if run.policy is None else msgspec.convert(run.policy, ScalingPolicy)  # it set the first sizes
        written = fingerprints(msgspec.to_builtins(with_policy(config, started)[0]))
        if cluster.is_detached:  # each machine has its own
            written["data_directory"] = former["data_directory"]
    if config.mqtt.devices is not None:
        from cluster.readings.devices import with_devices  # slow to import

        config = with_devices(config)
    if (sinks := reloaded_sinks(cluster)) is not None:
        running = {key: value for key, value in running.items() if not key.startswith("sinks.")}
        running |= fingerprints({"sinks": msgspec.to_builtins(sinks)})
    wanted = fingerprints(msgspec.to_builtins(config))
    edited = differing(former, written)
    has_uplink = run.file is not None and run.file.has_uplink
    has_other_listeners = any(key.startswith("mqtt.listeners") and not is_certificate(key) for key in edited)

    def can_apply(key: str) -> bool:
        if is_certificate(key):
            # A certificate can be replaced only on a port that has TLS before and after. If the MQTT listeners were
            # edited, the same key may now mean another port.
            is_same_port = key in running and key in wanted and not (has_other_listeners and key.startswith("mqtt"))
            return is_same_port and not (has_uplink and key.startswith("client_port"))
        if key == PIPELINE_TABLES:  # adding or removing the whole section needs a restart
            return key in running and key in wanted
        # The uplink's privacy rules were compiled for the payload rules and conditions that it started with.
        is_compiled = key in PAYLOAD_KEYS or (key.startswith("conditions.") and key in former)
        return is_live(key) and key != POLICY and not (has_uplink and is_compiled)

    changed = differing(running, wanted)
    # The device table is not in the file.
    edited += [key for key in changed if key in PAYLOAD_KEYS and key not in edited]
    return Plan(config, list(filter(can_apply, changed)), [key for key in edited if not can_apply(key)])


def _with_policy(plan: Plan, running: dict[str, Any] | None) -> Plan:
    """Add the scaling policy to a plan, if both the cluster and the file have one. Blocking; raises ConfigError."""
    if running is None or plan.config.autoscaler is None:
        return plan
    from autoscaler.policy_file import load_policy

    policy = msgspec.json.decode(msgspec.json.encode(load_policy(plan.config.autoscaler)))
    restart = [key for key in plan.restart if key not in (POLICY, "autoscaler")]
    if policy["metrics_interval_s"] != running["metrics_interval_s"]:  # every slice reports at that interval
        return plan._replace(restart=[*restart, POLICY])
    return Plan(plan.config, plan.live + ([POLICY] if policy != running else []), restart, policy)


def _with_web_files(plan: Plan, run: RunFile, status: ClusterStatus) -> Plan:
    """Add the settings whose files have changed since the web server read them. Blocking."""
    of_coordinator = status.get("environment", {}).get("web", {}).get("files")  # a detached cluster runs the server
    read = of_coordinator or ({} if run.file is None else run.file.web_files)
    changed = [key for key, wanted in file_fingerprints(plan.config.web).items() if read.get(key, wanted) != wanted]
    return plan._replace(live=list(dict.fromkeys([*plan.live, *changed])))


async def plan_reload(cluster: Config, path: str, remark: Callable[[str], object] | None = None) -> Plan:
    """Return how a file differs from the running cluster. `remark` is as in `load_config`. Raises KittiwakeError."""
    run = await asyncio.to_thread(run_file_of, cluster)
    admin = admin_of(run, config=cluster)
    # Another release has other keys and defaults, which would look like changes.
    status = await admin.status()
    if (release := release_of(status)) != RELEASE:
        raise KittiwakeError(
            f"the cluster runs {release}, and this command is {RELEASE}; use the `kittiwake` of the cluster's release"
        )
    state = await admin.configuration()
    plan = await asyncio.to_thread(_plan, run, cluster, state["fingerprints"], path, remark)
    plan = await asyncio.to_thread(_with_web_files, plan, run, status)
    return await asyncio.to_thread(_with_policy, plan, state.get("policy"))


async def reload_file(cluster: Config, path: str) -> Outcome:
    """Apply a file to the running cluster, and wait until it is in effect.

    Args:
        cluster: The configuration by which the cluster is found.

    Raises:
        ConfigError: The file, or one that it names, is invalid. Nothing has changed.
        KittiwakeError: The cluster does not answer, runs another release, or has refused the changes.
    """
    remarks: list[str] = []
    plan = await plan_reload(cluster, path, remarks.append)
    await asyncio.to_thread(check_files, plan.config)
    warnings = await asyncio.to_thread(check_derived, plan.config.pipeline) if PIPELINE_TABLES in plan.live else []
    if any(key.startswith(("conditions.", "sinks.")) for key in plan.live):
        warnings += remarks
    if POLICY in plan.live and plan.config.autoscaler is not None:
        from autoscaler.policy_file import policy_warnings

        warnings += await asyncio.to_thread(policy_warnings, plan.config.autoscaler)
    for warning in warnings:
        logging.getLogger("kittiwake").warning("%s", warning)
    admin = admin_of(await asyncio.to_thread(run_file_of, cluster), config=cluster)
    values = values_by_key(msgspec.to_builtins(plan.config))
    values[POLICY] = plan.policy
    generations_before = await _generations(admin, plan)
    # The sinks have their own file, which keeps their secrets out of the coordinator's state.
    state = await admin.configuration({key: values.get(key) for key in plan.live if not key.startswith("sinks.")})
    if not cluster.is_detached:
        (cluster.directory / MARKER_FILE).write_text(f"{state['version']}\n", encoding="utf-8")
    problems = []
    if any(key.startswith(("sinks.", "client_port.tls.")) for key in plan.live):
        revision = await asyncio.to_thread(request_reload, cluster, plan.config.sinks)
        if not await wait_for_start(admin, revision):
            problems.append(NOT_STARTED)
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + APPLY_S
    while (waiting := await _waiting_for(admin, cluster, state["version"])) and loop.time() < deadline_s:
        await asyncio.sleep(POLL_S)
    problems += [f"not yet in effect after {APPLY_S:g} s: {listed(waiting)}"] if waiting else []
    for name, generation in (await _generations(admin, plan)).items():
        if warning := restart_warning(name, generations_before.get(name), generation):
            logging.getLogger("kittiwake").warning("%s", warning)
    return Outcome(plan.live, plan.restart, problems)


async def _generations(admin: Admin, plan: Plan) -> dict[str, int]:
    """Return the generations of the conditions that a plan changes, by name."""
    try:
        conditions = await admin.conditions()
    except KittiwakeError:  # the reload reports a coordinator that does not answer
        return {}
    return {one["name"]: one["generation"] for one in conditions if f"conditions.{one['name']}" in plan.live}


async def _waiting_for(admin: Admin, cluster: Config, version: int) -> list[str]:
    """Return the parts of the cluster that do not use this version of the configuration yet."""
    try:
        waiting: list[str] = (await admin.configuration())["waiting"]
        conditions = await admin.conditions()
    except KittiwakeError:  # its successor has the stored changes
        return ["the coordinator"]
    waiting += [
        f"condition {one['name']}" for one in conditions if one["state"] == "starting" or one.get("edit_pending")
    ]
    if not cluster.is_detached and (file := read_run_file(cluster).file) is not None and file.version < version:
        waiting.append("the web server")
    return waiting


async def difference_lines(cluster: Config, path: str) -> list[str]:
    """Return the lines in which `kittiwake status` reports that the file differs from the running cluster."""
    try:
        plan = await plan_reload(cluster, path)
    except ConfigError as error:
        return [f"the configuration file cannot be reloaded: {error}"]
    except KittiwakeError as error:
        return [f"{path} could not be compared with the running cluster: {error}"]
    return [
        f"{path} differs from the running cluster in {listed(keys, 8)}; {advice}"
        for keys, advice in ((plan.live, "`kittiwake reload` applies that"), (plan.restart, "that needs a restart"))
        if keys
    ]


@contextlib.contextmanager
def ignoring_hangups() -> Iterator[None]:
    """Ignore SIGHUP within the block. Processes started in the block, such as Ray's, ignore it permanently."""
    former = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, former)


@contextlib.asynccontextmanager
async def reloading(
    cluster: Config,
    file: ConfigFile,
    report: Callable[[str], None],
    update_page: Callable[[Config], Awaitable[None]] | None = None,
) -> AsyncIterator[None]:
    """In a launcher, reload the file on SIGHUP, and keep `run.json` and the web server up to date with all reloads.

    A SIGHUP that comes from a closed terminal ends the launcher as SIGTERM does.
    """
    loop, hangup = asyncio.get_running_loop(), asyncio.Event()
    had_terminal = has_terminal()

    def on_hangup() -> None:
        if had_terminal and not has_terminal():
            signal.raise_signal(signal.SIGTERM)
        else:
            hangup.set()

    tasks = [asyncio.create_task(_reload_on(hangup, cluster, file.path, report))]
    if not cluster.is_detached:
        with contextlib.suppress(KittiwakeError):  # the launcher's other tasks report a cluster that is gone
            run = replace(read_run_file(cluster), file=file)
            started = msgspec.convert(run.settings, Config)
            write_run_file(started, run)
            tasks.append(asyncio.create_task(_follow_reloads(started, run, file, update_page)))
    loop.add_signal_handler(signal.SIGHUP, on_hangup)
    try:
        yield
    finally:
        loop.remove_signal_handler(signal.SIGHUP)
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # the shutdown must not be cut short
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def _reload_on(hangup: asyncio.Event, cluster: Config, path: str | None, report: Callable[[str], None]) -> None:
    while await hangup.wait():
        hangup.clear()
        try:
            if path is None:
                raise ConfigError("the cluster was started without a configuration file")
            lines = (await reload_file(cluster, path)).lines(path)
        except Exception as error:  # no failure may end the handling of later signals
            lines = [f"NOT RELOADED: {error}"]
        for line in lines:
            report(line)


async def _follow_reloads(
    started: Config, run: RunFile, file: ConfigFile, update_page: Callable[[Config], Awaitable[None]] | None
) -> None:
    admin, seen = admin_of(run, config=started), None
    while True:
        await asyncio.sleep(FOLLOW_S)
        if seen != (stamp := stamp_of(started.directory / MARKER_FILE)):
            with contextlib.suppress(KittiwakeError, OSError):  # retried in the next round
                state: dict[str, Any] = await admin.configuration(with_changes=True)
                config = with_changes(started, state["changes"])
                if update_page is not None:
                    await update_page(config)
                file.version, file.web_files = state["version"], file_fingerprints(config.web)
                write_run_file(config, run)
                seen = stamp
