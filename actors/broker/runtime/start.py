"""Starts the coordinator or a broker process (slice): opens its ports, creates its state machine, and connects it.

This module does not use Ray. The caller supplies the supervisor that starts and stops processes.

The code of each layer is imported when a slice of that layer starts, so that the other processes save its memory.
"""

import asyncio
import hmac
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from secrets import token_bytes, token_hex
from typing import TYPE_CHECKING, NamedTuple

from actors.broker.listener.certificate_files import CertificateFiles, TlsOptions
from actors.broker.listener.clients import Clients
from actors.broker.listener.gathering import BACKLOG_US, TURN_US
from actors.broker.listener.mqtt_listeners import bind_listeners
from actors.broker.listener.mqtt_socket import WebRules
from actors.broker.listener.open_files import fit_to_open_files, possible_connections
from actors.broker.listener.spool_file import SpoolFile
from actors.broker.monitoring.discovery import TargetsFile, targets_document
from actors.broker.monitoring.exporter import Exporter
from actors.broker.runtime.file_watch import FileWatch, NeededFiles, slice_files
from actors.broker.runtime.following import CoordinatorFollower
from actors.broker.runtime.lane_sockets import certificate_gauges
from actors.broker.runtime.local_lanes import LocalLanes
from actors.broker.runtime.login_files import LoginFiles
from actors.broker.runtime.node import process_core_wait_ms, process_cpu_ms
from actors.broker.runtime.past_worker import PastWorker
from actors.broker.runtime.performers import Supervisor
from actors.broker.runtime.queue_ages import QueueAges
from actors.broker.runtime.shell import Shell
from actors.broker.runtime.timer import may_sleep
from actors.broker.runtime.transport import Identity
from actors.broker.storage.damage import storage_faults
from actors.broker.storage.lease import find_coordinator, run_id
from actors.broker.storage.session_stores import open_sessions
from actors.broker.storage.session_writer import Writer
from cluster.config import Config
from cluster.config.mqtt_limits import mqtt_limits
from cluster.config.ports import MQTT_PORT, why_unavailable
from cluster.config.sections import MAX_SLOTS
from cluster.coordinator.records import STALL_MS, State
from cluster.coordinator.routine import is_routine
from cluster.health.verdict import FILE_GAUGE, LOCKOUT_GAUGE, NO_CERTIFICATE_GAUGE
from cluster.helpers.deadlines import SOON, Deadline
from cluster.helpers.loopback import EVERYWHERE, is_loopback
from cluster.helpers.resources import usable_memory
from cluster.membership.member import SliceMember, StateMachine, make_machine
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR,
    COORDINATOR_PEER,
    EXIT_POINT,
    STORE_UNAVAILABLE,
    Connect,
    Event,
    FindHome,
    Instruction,
    Join,
    JournalRestored,
    Member,
    OutputMarks,
    Peer,
    Received,
    RoundEnded,
    SessionClosed,
    SessionOpened,
    TakeoverBarrier,
    Tick,
    WritesWait,
)
from cluster.metrics.groups import group_series
from cluster.metrics.health import health_series
from cluster.metrics.measures import Measures
from cluster.metrics.series import Series, series_of
from cluster.users.secrets import internal_secret, stored_secret

if TYPE_CHECKING:
    from cluster.connection_point.machine import ConnectionPoint
    from cluster.coordinator.machine import Coordinator

CLOSING_S = 3.0


UNTIMED = frozenset({RoundEnded, SessionOpened, SessionClosed, FindHome, TakeoverBarrier})
"""Frequent input that needs no exact time. A Tick costs more than any of these."""
ROUTINE_TICK_MS = 20
"""Heartbeats and reports within this time share one Tick. It visits all slices, so one each would be quadratic work."""


class Clocked:
    """Gives the coordinator the current time before each event, so that it measures durations to the millisecond.

    The clock is frozen while a write waits. The coordinator's instructions are held back then, and it would
    otherwise replace healthy slices for not replying. The clock resumes where it stopped, so no timeout expires then.

    The clock also waits while a flood of input delays the timer, because the heartbeats on other lanes are unread then.
    The timer's next Tick shows that time as a stall.
    """

    def __init__(self, machine: Coordinator, measures: Measures | None = None) -> None:
        self._machine = machine
        self._measures = measures
        self._now_ms = 0  # the time of the last Tick, which may have been inserted before an event
        self._timer_ms = time.monotonic_ns() // 1_000_000  # the time of the timer's last Tick
        self._measured_ms, self._useful_ns = self._timer_ms, 0  # at the last load sample
        self._frozen_at_ms = 0
        self._behind_ms = 0  # the total time for which the clock was frozen
        self.ticked: Callable[[], None] = lambda: None  # called at each of the timer's Ticks
        self.waiting = WritesWait("")  # an empty cause means that no write waits

    def handle(self, event: Event) -> list[Instruction]:
        """Pass the current time and then the event to the coordinator, and return its instructions for both."""
        if isinstance(event, Tick) and self._measures is not None and self._measures.due(event.now_ms):
            self._measures.report({}, event.now_ms)  # the report is not sent anywhere; the exporter reads the totals
            busy_ms = (self._measures.useful_ns - self._useful_ns) / 1e6
            self._machine.service_loads.record(
                {COORDINATOR: busy_ms / max(event.now_ms - self._measured_ms, busy_ms, 1)}
            )
            self._measured_ms, self._useful_ns = event.now_ms, self._measures.useful_ns
        if isinstance(event, WritesWait):
            if self.waiting.cause:
                self._behind_ms += time.monotonic_ns() // 1_000_000 - self._frozen_at_ms
            self.waiting, self._frozen_at_ms = event, time.monotonic_ns() // 1_000_000
            self._machine.process = {**(self._machine.process or {}), **event.gauges()}
        if isinstance(event, Tick):
            tick = event._replace(now_ms=event.now_ms - self._behind_ms)
            elapsed_ms, self._timer_ms = max(tick.now_ms - self._timer_ms, 0), tick.now_ms
            self._now_ms = tick.now_ms
            self.ticked()
            if self.waiting.cause:
                return self._machine.health.waits.paused(
                    elapsed_ms, is_for_store=self.waiting.cause == STORE_UNAVAILABLE
                )
            return self._machine.handle(tick)
        if self.waiting.cause or type(event.message if isinstance(event, Received) else event) in UNTIMED:
            return self._machine.handle(event)
        now_ms = time.monotonic_ns() // 1_000_000 - self._behind_ms
        precision_ms = ROUTINE_TICK_MS if is_routine(event) else 1
        if now_ms - self._now_ms < precision_ms or now_ms - self._timer_ms > STALL_MS:
            return self._machine.handle(event)
        self._now_ms = now_ms
        return [*self._machine.handle(Tick(now_ms)), *self._machine.handle(event)]

    def deadline_ms(self) -> Deadline:
        return SOON if self.waiting.cause else self._machine.deadline_ms() + self._behind_ms


async def close_clients(coordinator: Coordinator, shell: Shell) -> None:
    """Begin the cluster's shutdown, and wait until the connection points may be stopped, or for CLOSING_S."""
    shell.perform(coordinator.stop())
    deadline = time.monotonic() + CLOSING_S
    while not (coordinator.has_closed_clients or shell.is_stopped) and time.monotonic() < deadline:
        await asyncio.sleep(0.005)


async def start_coordinator(
    machine: Coordinator,
    secret: bytes,
    *,
    host: str,
    port: int = 0,
    incarnation: int = 1,
    supervisor: Callable[[Shell, tuple[str, int]], Supervisor],
    failed: Callable[[BaseException], None],
    config: Config | None = None,
    more: Callable[[], Iterator[Series]] = lambda: iter(()),
    service_files: Callable[[Config], Iterable[NeededFiles]] = lambda _: (),
    ticked: Callable[[], None] = lambda: None,
) -> tuple[Shell, tuple[str, int]]:
    """Start the coordinator's state machine, and return its I/O driver and the address that broker processes dial.

    Args:
        port: The lane port, or 0 for any free port.
        incarnation: Must be higher than that of any earlier coordinator.
        supervisor: Creates the supervisor that starts and stops processes.
        config: Provides the metrics settings and the data directory. None disables metrics.
        more: Returns additional metrics to serve, such as the autoscaler's.
        service_files: Returns the files that the cluster's services need on this machine.
        ticked: Called at each tick. A timer of its own would wake a sleeping coordinator more often.

    Raises:
        OSError: `host` is not a local address. Errors from the first disk write also propagate.
        ConfigError: The metrics token is unusable.
    """
    interval_ms = 1000 if config is None else config.metrics.interval_ms
    measures = Measures(COORDINATOR, interval_ms)
    shell = Shell(Identity(COORDINATOR, 0, incarnation), secret, failed=failed, measures=measures, turn_ns=None)
    shell.directory = None if config is None else config.directory
    shell.persists_to_disk = config is not None and config.store.url is None
    logins = LoginFiles(lambda: machine.reloads.config, machine.users, machine.runs_ngsi)
    if config is not None:
        machine.health.host_faults = lambda: storage_faults(config.directory) + logins.faults()
        machine.health.host_warnings, machine.health.host_gauges = logins.warnings, logins.gauges
    machine.watcher.core_wait_ms = lambda join: process_core_wait_ms(join.pid) if join.host == host else 0
    machine.watcher.cpu_ms = lambda join: process_cpu_ms(join.pid) if join.host == host else 0
    clocked = Clocked(machine, measures)
    clocked.ticked = ticked
    address = host, await shell.listen(host, port, None if config is None else config.lanes)
    try:
        shell.supervisor = supervisor(shell, address)
        if config is not None and config.metrics.enabled:
            _export_cluster(shell, machine, clocked, measures, config, host, more)
    except BaseException:
        await shell.stop()
        raise
    shell.handler = clocked
    if config is not None:
        files = FileWatch(
            lambda: [*slice_files(machine.reloads.config), *service_files(machine.reloads.config)], logins.refresh
        )
        shell.companions.append(files)
        machine.health.unusable_files = lambda: files.errors
    if config is not None and may_sleep(config):
        shell.timed = clocked
    shell.perform(machine.start(token_hex(4), time.time_ns() // 1000))
    return shell, address


def _export_cluster(
    shell: Shell,
    machine: Coordinator,
    clocked: Clocked,
    measures: Measures,
    config: Config,
    host: str,
    more: Callable[[], Iterator[Series]],
) -> None:
    """Serve the coordinator's metrics and the list of scrape targets, and write that list to the data directory."""

    def series() -> Iterator[Series]:
        gauges = clocked.waiting.gauges() | machine.gauges() | measures.totals()
        yield from series_of(COORDINATOR, 0, gauges, machine.histograms())
        yield from health_series(machine.faults())
        yield from machine.sinks.series()
        yield from group_series(machine.groups.status())
        yield from machine.pipeline.series()
        yield from machine.service_loads.series()
        yield from more()

    def targets() -> bytes | None:
        if machine.state is State.RESUMING:
            return None  # some slices have not reconnected yet; keep the previous list
        return targets_document(config.name, {COORDINATOR_PEER: exporter.address, **machine.endpoints()})

    exporter = Exporter(
        config.metrics, series, host=host, port=config.metrics.port, targets=targets, is_replacement=machine.has_served
    )
    machine.metrics_address = exporter.address
    shell.companions += [TargetsFile(config.directory, targets), exporter]


async def start_role(
    peer: Peer,
    incarnation: int,
    config: Config,
    secret: bytes,
    *,
    host: str,
    coordinator: tuple[str, int],
    failed: Callable[[BaseException], None],
    client_address: str = "",
    created: Callable[[Shell], None] = lambda _: None,
    handover: LocalLanes | None = None,
    is_replacement: bool = False,
) -> tuple[Shell, SliceMember, str]:
    """Start a broker process (slice): open its ports, restore its saved data from disk, and join the cluster.

    Args:
        host: The address at which other slices reach this one.
        client_address: The previous incarnation's `Join.client_addresses`. If empty, the configured ports are used.
        created: Receives the shell before the saved data is loaded, which waits while the store is unavailable.
        handover: The slices that share this event loop, if there are any.
        is_replacement: A recovery waits for this slice, so it leaves out a port whose certificate or token is unusable.

    Returns:
        The shell, the role, and the client address, which is "" except for connection points.

    Raises:
        OSError: A port is in use, and no other may take its place.
        StoreError: The durable sessions cannot be read.
        OutputError: The matched output cannot be read.
        ConfigError: The metrics token or the TLS certificate is unusable.
    """
    if peer.layer == CONNECTION_POINT:
        config = fit_to_open_files(config)
    machine = make_machine(peer, incarnation, config, token_bytes(32))
    measures = Measures(peer.layer, config.metrics.interval_ms)
    measures.busiest = getattr(machine, "busiest", None)
    serves_clients = peer.layer == CONNECTION_POINT
    point = _prepare_connection_point(machine, measures, config, secret) if serves_clients else None

    def files_of(key: str) -> CertificateFiles | None:
        if point is None or (tls := config.ports[key].tls) is None:
            return None
        return CertificateFiles(
            tls,
            f"{key}.tls",
            TlsOptions.of(config.ports[key]),
            lambda: point.reloading.config.ports[key].tls,
            is_replacement=is_replacement,
            secret=secret,
        )

    shell = Shell(
        Identity(peer.layer, peer.slot, incarnation),
        secret,
        failed=failed,
        client_address=_client_port(peer.slot, config, client_address) if serves_clients else None,
        certificate_files=files_of("client_port"),
        measures=measures,
        handover=handover,
    )
    created(shell)
    shell.clients.gathering.wait_ms = config.flow.gather_ms
    shell.may_hurry = config.flow.gather_less_when_idle
    shell.clients.gathering.turn_us, shell.clients.gathering.backlog_us = TURN_US, BACKLOG_US
    own = shared = ("", "")  # the SDK and MQTT addresses of this slice's own ports, and of the shared ports
    metrics_address = ""
    try:
        lane_port = await shell.listen(host, settings=config.lanes)
        if point is not None:
            shell.clients.descriptors_max = point.parts.connections.descriptors_max
            prompt, gathering = point.parts.prompt_subscribers, shell.clients.gathering
            gathering.awaited = prompt.awaited
            gathering.unhindered, gathering.had_turn = prompt.unhindered, prompt.received.had_turn
            gathering.hindered_publishers = prompt.hindered_publishers
            shell.hurry(prompt.hurried)
            gathering.backlog.missing_bytes = point.parts.connections.missing_bytes
            point.uploads.spool = spool = SpoolFile()
            shell.companions.append(spool)
            point.parts.connections.held_back = gathering.backlog.paused
            moves = point.parts.handovers  # a batch takes several turns, and brings more relief than the backlog
            gathering.has_undelivered = lambda: bool(handover and handover.due) or moves.are_advancing
            gathering.layers = handover or gathering.layers
            point.parts.shedding.unread = gathering.backlog.reads.keys()
            shell.clients.waiting_fill = point.parts.connections.waiting_fill
            await shell.clients.configure(config.client_port, secret)
            if shell.clients.is_shared:
                point.parts.login.is_shared = True
                known = " ".join(client_address.split(" ")[2:])  # the shared addresses follow the slice's own two
                own = shared = await _bind_ports(shell.clients, config, 0, known, host, files_of)
            if not shell.clients.is_shared or (peer.slot and not config.client_port.is_shared):
                known = client_address if is_replacement or not peer.slot else ""  # a new worker tries port + slot
                own = await _bind_ports(shell.clients, config, peer.slot, known, host, files_of)
            shell.clients.allow_moves(peer.slot, incarnation)
        if config.metrics.enabled:
            exporter = Exporter(
                config.metrics, lambda: _series(role, shell, config), host=host, is_replacement=is_replacement
            )
            shell.companions.append(exporter)
            metrics_address = exporter.address
        if point is not None:
            from actors.broker.runtime.authenticating import Authenticator

            shell.login_checker = authenticator = Authenticator(shell.post)
            point.parts.authentication.hashing_threads = authenticator.threads
            past_worker = PastWorker(config, shell.post)
            shell.read_past = past_worker.read
            shell.companions.append(past_worker)
        restored = await _open_files(shell, peer, incarnation, config, secret)
    except BaseException:  # including cancellation while it waits for the store
        await shell.stop()
        raise
    sdk_address, mqtt_address = own
    join = Join(incarnation, host, lane_port, sdk_address, os.getpid(), metrics_address, mqtt_address, *shared)
    now = Tick(time.monotonic_ns() // 1_000_000, time_us=time.time_ns() // 1000)
    role = SliceMember(peer, join, machine, config, measures, now=now)
    _extend_heartbeats(role, shell, point, config)
    shell.handler = role
    if may_sleep(config):
        shell.timed = role
    if serves_clients and config.store.url is not None:
        from actors.broker.runtime.confirming import fence_in

        fence_in(shell, role, config, incarnation)
    if restored is not None:
        shell.perform(role.handle(restored))
    any_incarnation = 0
    shell.perform([Connect(Member(*COORDINATOR_PEER, any_incarnation, *coordinator))])
    shell.companions.append(CoordinatorFollower(shell, lambda: find_coordinator(config, secret), failed))
    return shell, role, join.client_address


def _extend_heartbeats(role: SliceMember, shell: Shell, point: ConnectionPoint | None, config: Config) -> None:
    """Make a slice report its waits, its closed TLS ports, and the unusable files on its machine."""
    ages, files = QueueAges(shell, role, point, config.timing.role_heartbeat_ms), None
    if config.ray.address is not None:  # on one machine, the coordinator sees the same files
        # A reload can give the ports other files, and only connection points learn of it.
        files = FileWatch(lambda: slice_files(point.reloading.config if point else config, with_ports=bool(point)))
        shell.companions.append(files)

    def host_gauges(now_ms: int, own: dict[str, int]) -> dict[str, int]:
        keys = [NO_CERTIFICATE_GAUGE + setting for setting in shell.clients.retry_certificates()]
        keys += [LOCKOUT_GAUGE + text for text in shell.clients.lockouts()]
        keys += [FILE_GAUGE + error for error in files.errors] if files else []
        return ages.gauges(now_ms, own) | dict.fromkeys(keys, 1)

    role.host_gauges = host_gauges


async def _bind_ports(
    clients: Clients,
    config: Config,
    slot: int,
    known: str,
    lane_host: str,
    files_of: Callable[[str], CertificateFiles | None],
) -> tuple[str, str]:
    """Bind all ports with this slot number, and return the addresses for SDK and MQTT clients.

    The ports of slot 0 are the configured ones, and only they can be shared. That slot gets no other port instead,
    because no firewall or container would expose it. The others do, so that a used port cannot prevent growth.
    Only a replacement insists on its `known` SDK port, which its predecessor may be about to release.
    """
    is_own = slot > 0
    if is_own:
        clients.why_unavailable = partial(why_unavailable, config)
    host, port = await clients.bind(_client_port(slot, config, known), or_any=is_own and not known, is_own=is_own)
    sdk_address = f"{_named_host(host, lane_host)}:{port}"
    rules = WebRules(config.mqtt.origins, mqtt_limits(config).packet_bytes + config.client_limits.frame_bytes)
    await bind_listeners(clients, config, slot, rules, files_of)
    if (mqtt := _mqtt_port(slot, config, known)) is None:
        return sdk_address, ""
    host, port = await clients.bind_mqtt(mqtt.host, mqtt.port, rules, or_any=mqtt.or_any or is_own, is_own=is_own)
    return sdk_address, f"{_named_host(host, lane_host)}:{port}"


def _prepare_connection_point(
    machine: StateMachine, measures: Measures, config: Config, secret: bytes
) -> ConnectionPoint:
    from cluster.connection_point.machine import ConnectionPoint

    assert isinstance(machine, ConnectionPoint), "only connection points serve clients"
    measures.answered = machine.answered
    measures.waits = machine.waits
    measures.counters = machine.counters
    machine.limit_watch.memory_fill = lambda: usable_memory()[1]
    machine.reloading.fit = fit_to_open_files
    machine.parts.connections.possible = possible_connections(config.client_limits.connections)
    machine.parts.filter_parsing.has_worker = True
    machine.parts.gate.key = hmac.digest(secret, b"verified passwords", "sha256")  # the same in the whole cluster
    machine.parts.gate.identity_listeners = config.identity_listeners
    machine.parts.gate.internal_secret = stored_secret(internal_secret(secret))
    return machine


def _named_host(bound: str, lane_host: str) -> str:
    """Return the host to advertise to clients for a connection point bound to `bound`.

    For a wildcard address, this is the lane host. If the lanes use loopback, the wildcard is advertised, and clients
    keep the host that they first connected to.
    """
    return lane_host if bound in EVERYWHERE and not is_loopback(lane_host) else bound


def _client_port(slot: int, config: Config, known: str) -> tuple[str, int]:
    """Return the host and port on which a connection point listens for clients.

    `known` is "SDK_HOST:PORT MQTT_HOST:PORT ..." from before a restart, so that the port is kept, or "" at first.
    """
    configured = config.client_port
    if known and not configured.is_shared:
        return configured.host, int(known.partition(" ")[0].rpartition(":")[2])
    return configured.host, configured.port_of(configured.port, slot)


class MqttPort(NamedTuple):
    """The address to bind for MQTT clients. With `or_any`, any free port is used if this one is in use."""

    host: str
    port: int
    or_any: bool


def _mqtt_port(slot: int, config: Config, known: str) -> MqttPort | None:
    """Return the address on which a connection point listens for MQTT clients, or None if it has no main MQTT port.

    `known` holds the addresses used before a restart.
    """
    settings, configured = config.mqtt, config.client_port
    if not settings.enabled or (settings.port is None and settings.listeners):
        return None
    former = known.partition(" ")[2].partition(" ")[0]
    if former and not configured.is_shared:
        return MqttPort(*_client_port(slot, config, former), or_any=settings.port is None)
    if settings.port is not None:
        return MqttPort(configured.host, configured.port_of(settings.port, slot), or_any=False)
    if not is_loopback(configured.host):  # MQTT is exposed to the network only if `mqtt.port` is set
        return None
    port = configured.port_of(MQTT_PORT, slot)
    if configured.port and configured.port <= port <= configured.port_of(configured.port, MAX_SLOTS - 1):
        port = 0  # reserved as the client port of a connection point that may not have started yet
    return MqttPort(configured.host, port, or_any=True)


async def _open_files(shell: Shell, peer: Peer, incarnation: int, config: Config, secret: bytes) -> Event | None:
    """Open this process's session store or output log, if any, and return the event that restores its state."""
    if peer.layer == CONNECTION_POINT:
        return await _open_sessions(shell, peer.slot, incarnation, config)
    if peer.layer == EXIT_POINT and config.output.path is not None:
        return await _open_output(shell, peer.slot, incarnation, config, secret)
    return None


async def _open_sessions(shell: Shell, slot: int, incarnation: int, config: Config) -> JournalRestored:
    """Attach a connection point's session store, and return the durable sessions and retained messages in it.

    Waits while the disk is full or the store is unavailable. Raises StoreError if the data cannot be read.
    """
    store, wait = open_sessions(config, slot, incarnation), shell.store_wait
    wait.is_remote = store.is_remote
    shell.session_writer = Writer(
        store, stored=shell.stored, failed=shell.store_failed, waits=wait, directory=config.directory
    )
    memory = await wait.retry_in_thread(store.read, config.directory)
    return JournalRestored(memory, time.time_ns() // 1000)


async def _open_output(shell: Shell, slot: int, incarnation: int, config: Config, secret: bytes) -> OutputMarks:
    """Open an exit point's log of matched publications for writing.

    Returns the last sequence number written for each publisher. Waits while the store is unavailable. Raises
    OutputError or OSError if the output cannot be opened.
    """
    from actors.broker.storage.output_writer import OutputWriter  # needs pyarrow
    from cluster.output.manifest import Claim

    claim = Claim(run_id(secret)[:16], incarnation)
    stopping = threading.Event()

    def open_and_read() -> OutputMarks:
        shell.output = output = OutputWriter(
            config, slot, claim, emit=shell.post, failed=shell.store_failed, waits=shell.store_wait, stopping=stopping
        )
        return output.marks()

    opening = asyncio.create_task(asyncio.to_thread(open_and_read))
    try:
        return await asyncio.shield(opening)
    except asyncio.CancelledError:
        stopping.set()
        await asyncio.gather(opening, return_exceptions=True)  # the caller then closes whatever was opened
        raise


def _series(role: SliceMember, shell: Shell, config: Config) -> Iterator[Series]:
    measures = role.measures
    assert measures is not None, f"{role.peer} measures nothing"
    gauges = role.gauges() | shell.clients.gauges() | measures.totals() | certificate_gauges(config.lanes)
    return series_of(*role.peer, gauges, measures.histograms())
