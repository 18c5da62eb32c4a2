"""`kittiwake up`: starts a cluster, keeps it running, and reports failures and recoveries."""

import asyncio
import contextlib
import os
import re
import time
from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click
from msgspec.structs import replace

from actors.broker.monitoring.machine_loss import loss_risks
from actors.broker.monitoring.status_text import copied_grid, grid_words, lost_members
from actors.broker.process.child_process import Irreplaceable
from actors.broker.process.extras import require_ray
from actors.broker.process.logs import Info, announce, logging_to_stderr, report
from actors.broker.process.process_table import has_process
from actors.broker.process.streams import guard_streams, print_first
from actors.broker.startup.lean_ray import keep_ray_lean
from actors.broker.startup.owners import describe_cluster, take_data
from actors.broker.startup.run_files import ConfigFile, running
from actors.broker.startup.run_record import NotRunning
from actors.broker.startup.services import notify_ready
from actors.broker.startup.starting import listed_as_starting
from actors.broker.storage.stored_users import local_users_warning, users_reader
from actors.tools.commands.choosing import check_running_directory, configured_url, given_config
from actors.tools.commands.failures import Interrupted
from actors.tools.commands.filter_argument import show_remark
from actors.tools.commands.options import config_option
from actors.tools.commands.running import SignalHandlers, run
from actors.tools.commands.status import loss_lines, mqtt_line, page_lines
from cluster.client.address import join_address, join_url, parse_url
from cluster.config import Config, load_config, read_yaml
from cluster.coordinator.stalls import reason_to_give_up, stall_limit_s
from cluster.errors import KittiwakeError
from cluster.health.verdict import store_warnings
from cluster.helpers.files import stamp_of
from cluster.helpers.loopback import is_loopback
from cluster.helpers.quantities import duration_text, plural
from cluster.messages import MATCHER
from cluster.messages.documents import ClusterStatus, RecoveryStatus

if TYPE_CHECKING:
    from actors.broker.edge.site import LocalUplink
    from actors.broker.startup.local_ray import LocalRay
    from actors.launch import Broker

WATCH_S = 1.0
CALM_WATCHES = 5
"""The number of WATCH_S intervals between two status requests, while all processes of a local cluster exist."""
SILENCE_S = 30.0
"""How long the coordinator may be unreachable, for example during a restart, before `up` stops the cluster."""
MOVING_S = 180.0
"""How long `up` waits for an unreachable coordinator on an external Ray cluster, where it may be changing machines."""
SETTLING_S = 30.0
"""How long `up` waits for a new cluster's standby coordinator and web page before it reports their absence."""

NAME_CHARACTERS = 63
CONTAINER_FILES = ("/.dockerenv", "/run/.containerenv")
CONTAINER_VARIABLES = ("container", "KUBERNETES_SERVICE_HOST")
"""Environment variables that Podman, systemd and Kubernetes set in their containers."""
OUTPUT_LINES = ("output:", "  path: output")

RAY_IS_GONE = (
    "Ray's control service does not answer: running slices continue, but failed ones are not replaced, and Ray stops "
    "its nodes after a minute; `kittiwake up` resumes from {directory}"
)


@click.command(short_help="Start a cluster and keep it running.")
@config_option
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    metavar="PORT",
    help="Client port; 0 picks a free port. Default: client_port.port of the configuration, or 7400.",
)
@click.option(
    "--directory",
    type=click.Path(file_okay=False),
    metavar="DIRECTORY",
    help="Data directory; overrides data_directory of the configuration. Without a configuration, the cluster is "
    "named after this folder.",
)
@click.option(
    "--fresh",
    is_flag=True,
    help="Discard the state of an earlier cluster in the data directory, including durable sessions, retained "
    "messages and the conditions that were defined at run time. Matched output, dead letters and recorded signals "
    "are kept.",
)
@click.option(
    "--detach",
    is_flag=True,
    help="Exit as soon as the cluster serves, and leave it running. Requires store.url and ray.address.",
)
@click.option(
    "--replace",
    "replaces",
    is_flag=True,
    help="Take over from the running cluster with one short stop, for example to upgrade it. Requires store.url, and "
    "the ray.address of a second Ray cluster. It is safe to repeat.",
)
def up(
    config_path: str | None, port: int | None, directory: str | None, fresh: bool, detach: bool, replaces: bool
) -> None:
    """Start a cluster and run it until SIGINT (Ctrl-C) or SIGTERM. A second signal skips the clean shutdown.

    SIGHUP applies a changed configuration file, as `kittiwake reload` does. Without ray.address, the command exits with
    code 1 if it cannot replace a lost process.

    If the data directory holds an earlier cluster, it resumes with its last layer sizes, unless the configured sizes
    have changed since. KITTIWAKE_CONFIG is the default for --config.

    With store.url and ray.address, the cluster outlives this command, and only `kittiwake stop` ends it. If it is
    running already, this command attaches to it.

    When clients can connect, the URL of each connection point is printed to stdout. The web page's addresses, slow
    startup steps, lost processes and recoveries are reported on stderr.

    \b
    kittiwake up
    kittiwake up --port 7500 --directory ~/second      a second cluster on this machine
    kittiwake up --config cluster.yaml
    """
    require_ray("`up`")
    from actors.tools.lifecycle.reloading import ignoring_hangups

    guard_streams()
    if replaces and fresh:
        raise click.UsageError("--replace keeps the cluster's state, and --fresh discards it: give only one")
    path = given_config(config_path)
    config = placed(load_config(path, checks_location=directory is None, remark=show_remark), path, port, directory)
    if directory is None:
        check_running_directory(config, path)
    click.get_current_context().with_resource(logging_to_stderr(config.log))
    site = _site(config, path)
    file = started_file(site, path)
    list_as_starting(config)
    try:
        with ignoring_hangups():
            if config.is_detached:
                run(lambda signals: _up_detached(site, signals, fresh, detach, file, replaces))
            elif detach or replaces:
                option = "--replace" if replaces else "--detach"
                raise click.UsageError(f"{option} requires store.url and ray.address in the configuration")
            else:
                run(lambda signals: _up(site, signals, fresh, path, file))
    except Interrupted:
        if detach:
            raise
        detached = "no longer attached; a running cluster serves until `kittiwake stop`"
        report(Info(detached if config.is_detached else "down"))


def _site(config: Config, path: str | None) -> LocalUplink:
    from actors.broker.edge.settings import load_edge_settings
    from actors.broker.edge.site import LocalUplink

    return LocalUplink(config, load_edge_settings(path), path)


def started_file(site: LocalUplink, path: str | None) -> ConfigFile:
    """Return the record of the configuration file for later reloads, and warn if the file is empty."""
    from actors.tools.lifecycle.reloading import describe_file

    if path is not None and read_yaml(path) is None:
        report(f"{path} is empty, so the cluster has the default settings")
    return replace(describe_file(path), has_uplink=site.settings.upstream is not None)


def list_as_starting(config: Config) -> None:
    """Let other commands find this command's cluster before it serves."""

    if not config.is_detached:  # its launcher is not the process that serves
        click.get_current_context().with_resource(listed_as_starting(config.name, configured_url(config)))


def placed(config: Config, path: str | None, port: int | None, directory: str | None) -> Config:
    """Apply the options --port and --directory. Without a configuration file, the directory names the cluster."""
    if port is not None:
        config = replace(config, client_port=replace(config.client_port, port=port))
    if directory is not None:
        folder = Path(directory).expanduser().absolute()
        config = replace(config, data_directory=str(folder))
        called = re.sub("[^a-z0-9]+", "-", folder.name.lower()).strip("-")[:NAME_CHARACTERS]
        if path is None and called:
            config = replace(config, name=called)
    return config


def prepare_start(config: Config, path: str | None, fresh: bool) -> None:
    """Name the cluster, and take its data. Raises as `take_data`."""
    report(Info(f"starting {describe_cluster(config)}"))
    take_data(config, path, fresh=fresh)


def in_container() -> bool:
    return any(name in os.environ for name in CONTAINER_VARIABLES) or any(map(os.path.exists, CONTAINER_FILES))


def access_warnings(config: Config) -> list[str]:
    """Return the warnings about security and reachability to print at startup.

    They cover missing logins, weak or missing encryption, and ports that are unreachable from outside a container.
    """
    public = {key: port for key, port in config.ports.items() if not is_loopback(port.host)}
    host = next(iter(public.values()), config.client_port).host
    is_local_only = not public
    lines = []
    if not users_reader(config).exists:
        everybody = (
            "all users of this machine"
            if is_local_only
            else f"everybody who reaches {host.replace('*', 'this machine')}"
        )
        lines.append(f"open to {everybody}; kittiwake user add closes it")
    else:
        plain = [f"{join_address(port.host, port.port)} ({key})" for key, port in public.items() if port.tls is None]
        lines += [f"passwords and messages cross the network without TLS at {', '.join(plain)}"] if plain else []
    if is_local_only and in_container():
        step = "see kittiwake tls new HOST" if config.client_port.tls is None else "set client_port.host"
        limit = f"{host} is unreachable from outside this container, unless it uses the host's network"
        lines.append(f"{limit}; to open the ports, {step}")
    return lines


def _hints(config: Config, endpoints: list[str], path: str | None) -> str:
    others = len(running()) > 1
    url = f" --url {endpoints[0]}" if others else ""
    url += " --user NAME" if users_reader(config).exists else ""
    url += " --ca ca.pem" if config.client_port.tls is not None else ""
    column = len(f"kittiwake replay demo{url}")
    lines = [
        f"try, in another terminal:  {f'kittiwake sub{url}':{column}}  everything, as it comes",
        f"{'':27}{f'kittiwake replay demo{url}':{column}}  a made-up city, an hour a second",
    ]
    if path is not None and config.output.path is None:
        lines += [f"what is matched is not kept for analyses; two more lines in {path} do that:", *OUTPUT_LINES]
    return "\n".join(lines)


async def _up(site: LocalUplink, signals: SignalHandlers, fresh: bool, path: str | None, file: ConfigFile) -> None:
    from actors.broker.clients.erasures import resuming_erasures
    from actors.launch import launch
    from actors.services.pipeline.supervisor import supervised_pipeline
    from actors.services.sinks.supervisor import starting_sinks
    from actors.services.web.addresses import address_lines
    from actors.services.web.child import web_child
    from actors.services.web.listening import check_page
    from actors.tools.commands.config_warnings import start_warnings
    from actors.tools.lifecycle.reloading import reloading

    config, begun_s = site.config, time.monotonic()
    check_page(config)
    keep_ray_lean()
    prepare = partial(prepare_start, config, path, fresh)
    irreplaceable: list[str] = []

    def report_child(line: str) -> None:
        report(line)
        if isinstance(line, Irreplaceable):
            irreplaceable.append(line)

    async with (
        launch(config, fresh=fresh, say=report, awaited=site.receivers, prepare=prepare) as broker,
        contextlib.AsyncExitStack() as stack,
    ):
        signals.arm()
        # Publishers wait for the receivers, so these start before the web process.
        await stack.enter_async_context(site.running(report))
        await stack.enter_async_context(resuming_erasures(config))
        wait_for_sinks = await stack.enter_async_context(starting_sinks(config, report_child))
        page = await stack.enter_async_context(web_child(config, report_child))
        await wait_for_sinks()
        await stack.enter_async_context(supervised_pipeline(config, report_child))
        await stack.enter_async_context(reloading(config, file, report, None if page is None else page.update))
        for warning in await start_warnings(site):
            report(warning)
        place = short_path(config.directory) if config.store.url is None else "the store"
        hints = _hints(config, broker.endpoints, path)
        addresses = [] if page is None else address_lines(config, page.url)
        risks = [] if config.ray.address is None else loss_lines(config, await broker.status())
        lines = (*mqtt_line(broker.mqtt_addresses, config), *addresses, *access_warnings(config), *risks, hints)
        # Only now, because these steps use the store, whose outage must not end a cluster that is ready.
        await _ready(config, broker, begun_s, f"data in {place}; Ctrl-C ends it")
        for line in lines:
            announce(line)
        await _watch(config, broker, irreplaceable)


async def _up_detached(
    site: LocalUplink, signals: SignalHandlers, fresh: bool, detach: bool, file: ConfigFile, replaces: bool
) -> None:
    from actors.services.web.listening import check_files
    from actors.tools.lifecycle.detached import start_or_attach
    from actors.tools.lifecycle.reloading import reloading

    config, begun_s = site.config, time.monotonic()
    if config.web.enabled:
        check_files(config)
    try:
        prepare = partial(prepare_start, config, file.path, fresh)
        broker = await start_or_attach(config, fresh=fresh, say=report, replace=replaces, prepare=prepare)
    except NotRunning:
        if detach:
            raise
        return report(Info("down"))  # after a failure, a service manager would undo the operator's `stop`
    signals.arm()
    await _ready(config, broker, begun_s, "data in the store; `kittiwake stop` ends it")
    if detach:
        await _describe_detached(site, broker)
        return None
    try:
        await _describe_detached(site, broker)
        async with reloading(config, file, report):
            await _watch(config, broker)
    except NotRunning:
        report(Info("down"))


async def _describe_detached(site: LocalUplink, broker: Broker) -> None:
    """Print the cluster's addresses and warnings."""
    from actors.services.web.addresses import address_lines
    from actors.tools.commands.config_warnings import start_warnings

    config = site.config
    status = await _settled_status(config, broker)
    for warning in await start_warnings(site):
        report(warning)
    url = status["environment"].get("web", {}).get("url")
    addresses = [] if url is None else address_lines(config, url)
    for line in (
        *mqtt_line(broker.mqtt_addresses, config),
        *page_lines(status),
        *addresses,
        *access_warnings(config),
        *loss_lines(config, status),
    ):
        announce(line)


async def _settled_status(config: Config, broker: Broker) -> ClusterStatus:
    """Return the status once the parts that start after the broker processes have started, or after SETTLING_S."""
    deadline = time.monotonic() + SETTLING_S
    while True:
        status = await broker.status()
        risks, environment = loss_risks(config, status), status["environment"]
        has_machine_for_standby = sum(cpus > 0 for cpus in environment.get("ray", {}).get("cpus", {}).values()) > 1
        is_starting = (
            not {"store_unknown", "ray_unknown"}.isdisjoint(risks)
            or ("no_standby" in risks and has_machine_for_standby)
            or (config.web.enabled and "web" not in environment)
            or any(one["state"] == "starting" for one in status.get("sinks", {}).values())
        )
        if not is_starting or time.monotonic() > deadline:
            return status
        await asyncio.sleep(WATCH_S)


async def _ready(config: Config, broker: Broker, begun_s: float, rest: str) -> None:
    await asyncio.to_thread(print_first, broker.endpoints)
    addresses = [address for endpoint in broker.endpoints for address in parse_url(endpoint)]
    url = join_url(addresses, tls=config.client_port.tls is not None)
    announce(f"ready on {url} after {time.monotonic() - begun_s:.0f} s, {rest}")
    notify_ready()


async def _watch(config: Config, broker: Broker, irreplaceable: Sequence[str] = ()) -> None:
    """Report failures and recoveries until cancelled.

    Args:
        irreplaceable: Receives a message for each child of this process that has ended and cannot be started again.

    Raises:
        KittiwakeError: The coordinator stays unreachable, or a private Ray cannot replace a lost process.
    """
    incidents, local_ray = Incidents(), broker.local_ray
    silence_s = SILENCE_S if config.ray.address is None else MOVING_S
    state = "the store" if config.store.url is not None else config.directory
    last_answer_s, users_stamp = time.monotonic(), stamp_of(config.users_file)
    pids: list[int] = []
    while True:
        await _pause(pids)
        pids, recovery, cause = [], None, ""
        try:
            status = await broker.status()
            lines, pids, recovery = incidents.news(status), _calm_pids(config, status), status.get("recovery")
            last_answer_s = time.monotonic()
        except NotRunning:
            raise
        except KittiwakeError as error:
            lines = incidents.once([str(error)])  # Ray restarts the coordinator; data keeps flowing
            if time.monotonic() - last_answer_s > silence_s:
                obstacle = "" if local_ray is None else _obstacle(local_ray)
                cause = f"the coordinator has not answered for {silence_s:g} s: {obstacle or error}"
        if users_stamp != (users_stamp := stamp_of(config.users_file)):
            lines += await asyncio.to_thread(local_users_warning, config)
        if local_ray is not None:
            cause = local_ray.ended() or cause or next(iter(irreplaceable), "") or _stall(config, local_ray, recovery)
        elif not config.is_detached and not await broker.ray_answers():
            lines += incidents.once([RAY_IS_GONE.format(directory=state)])
        for line in lines:
            report(line)
        if cause:
            raise KittiwakeError(f"{cause}; `kittiwake up` resumes from {state}")


def _stall(config: Config, local_ray: LocalRay, recovery: RecoveryStatus | None) -> str:
    return "" if recovery is None else reason_to_give_up(recovery, _obstacle(local_ray), stall_limit_s(config))


def _obstacle(local_ray: LocalRay) -> str:
    """Return why no process can start until the broker is restarted, or ""."""
    from actors.broker.runtime.file_watch import installation
    from actors.broker.startup.ray_needs import ray_needs

    return next(filter(None, (one.error() for one in (installation(), *ray_needs(local_ray.folder.path)))), "")


async def _pause(pids: list[int]) -> None:
    """Wait until the next status request is due, which is sooner if one of these processes ends or none is given."""
    for _ in range(CALM_WATCHES):
        await asyncio.sleep(WATCH_S)
        if not pids or not all(map(has_process, pids)):
            return


def _calm_pids(config: Config, status: ClusterStatus) -> list[int]:
    """Return the pids of all broker processes. The list is empty if one may be remote, is lost or is recovering."""
    if config.ray.address or config.store.url or status.get("recovery") or lost_members(status):
        return []
    pids = [process.get("pid", 0) for process in (status.get("coordinator", {}), *status.get("members", []))]
    return pids if all(pids) else []


def short_path(folder: Path) -> str:
    with contextlib.suppress(ValueError, RuntimeError):  # not under the home directory, or there is none
        return f"~/{folder.relative_to(Path.home())}"
    return str(folder)


class Incidents:
    """Turns successive status documents into messages about failures and recoveries, without repeating any."""

    def __init__(self) -> None:
        self._reported: set[str] = set()
        self._recovered = 0  # the number of finished recoveries in the previous status
        self._incarnation: int | None = None  # the coordinator's, in the previous status
        self._resumed: bool | None = None  # whether the cluster resumed an earlier run; None before the first status

    def once(self, lines: list[str]) -> list[str]:
        """Filter out the lines that were already reported since the last recovery."""
        new = [line for line in dict.fromkeys(lines) if line not in self._reported]
        self._reported.update(new)
        return new

    def news(self, document: ClusterStatus) -> list[str]:
        """Return messages that describe what has changed since the previous status document.

        The first call also reports whether the cluster restored the state of an earlier run.
        """
        if self._resumed is None:
            # Recoveries that restored the previous run at startup are not incidents.
            self._recovered = document.get("recovered", 0)
            self._resumed = self._recovered > 0
            if self._resumed:
                return [Info(f"goes on: {summarise(document)}"), *self.news(document)]
        lines = [f"lost {name}" for name in lost_members(document)]
        lines += [f"{one.text}; {one.advice}" for one in store_warnings(document)]
        incarnation = document.get("coordinator", {}).get("incarnation")
        if self._incarnation not in (None, incarnation):
            lines.append("the coordinator died, and another process has taken over")
            self._reported.discard(lines[-1])  # report every takeover, although the text is the same
        self._incarnation = incarnation
        recovery = document.get("recovery")
        if recovery is not None:
            lines += [f"lost {name}" for name in recovery["replaced"]]
            lines += [f"{name} cannot be brought back: {why}" for name, why in recovery["troubles"].items()]
        lines = self.once(lines)
        recovered = document.get("recovered", 0)
        if recovered > self._recovered:
            for one in document["recoveries"][self._recovered - recovered :]:  # a negative index: only the new ones
                took = duration_text(sum(one["phases_ms"].values()) / 1000)
                # A recovery may start and finish between two polls.
                lines += self.once([f"lost {name}" for name in one["replaced"]])
                lines.append(Info(f"recovered {', '.join(one['replaced'])} in {took}"))
                self._reported.clear()
            self._recovered = recovered
        return lines


def summarise(document: ClusterStatus) -> str:
    """Summarise a status document, for example `2 matchers, 1 durable session`."""
    layers = Counter(row["layer"] for row in document["members"])
    grid = f" ({grid_words(copied)})" if (copied := copied_grid(document)) else ""
    parts = [
        plural(count, layer.replace("_", " ")) + (grid if layer == MATCHER else "")
        for layer, count in layers.items()
        if count > 1 or layer == MATCHER
    ]
    retained = sum(row.get("counters", {}).get("valid_publications", 0) for row in document["members"])
    kept = {"durable session": document.get("durable_sessions", 0), "retained message": retained}
    return ", ".join([*parts, *(plural(count, noun) for noun, count in kept.items() if count)])
