"""Sends admin requests to the coordinator of a cluster.

The cluster's run file holds the coordinator's last known address. On an external Ray cluster the coordinator can move
to another machine, so the address is looked up again when the coordinator does not accept a connection there. Each
request opens its own connection, with TLS if `lanes.tls` is set and the coordinator is on another machine.
A run file whose `pid` is 0 describes a detached cluster, which no local process owns.
"""

import asyncio
import contextlib
import logging
import secrets
from typing import Any

import msgspec

from actors.broker.process.logs import account
from actors.broker.runtime.lane_sockets import LaneSockets
from actors.broker.runtime.transport import Identity, LaneProtocol
from actors.broker.startup.run_files import RunFile, Running, is_process, is_up, read_run_file, run_file_in
from actors.broker.startup.run_record import NotRunning, locate
from actors.broker.storage.database import StoreError
from actors.broker.storage.lease import ClusterEnded, find_coordinator
from cluster.admin import Admin, Question
from cluster.config import Config, LaneSettings
from cluster.errors import KittiwakeError
from cluster.messages import COORDINATOR_PEER, OPERATOR, Answer, Status
from cluster.messages.documents import ClusterStatus
from cluster.wire.codec import decode_message, encode_message
from cluster.wire.lane import Lane

log = logging.getLogger("kittiwake")

ANSWER_S = 5.0
"""Timeout for an admin request. The coordinator replies without waiting for other processes."""
REACH_S = 1.0
"""How long to try the last known address of a coordinator that can move, before looking up its current address."""


class _NotSent(ConnectionError):
    """The connection failed before the request was sent, so repeating the request is safe."""


def admin_of(run: RunFile, *, config: Config | None = None) -> Admin:
    """Return an `Admin` client for the cluster that wrote this `run.json`. Its methods raise KittiwakeError.

    Args:
        config: The cluster's configuration, which lets the client follow a coordinator that has moved.
    """

    async def ask(request: Question) -> Answer | Status:
        nonlocal run
        lookup_failure = ""
        try:
            if config is not None and config.ray.address is not None:
                with contextlib.suppress(_NotSent):
                    async with asyncio.timeout(ANSWER_S):
                        return await _ask(run, request, REACH_S)
                try:
                    run = await asyncio.to_thread(_relocate, config, run)
                except StoreError as error:
                    lookup_failure = f"; it may have moved, but the store cannot be asked: {error}"
            async with asyncio.timeout(ANSWER_S):
                return await _ask(run, request)
        except (TimeoutError, OSError) as error:
            if run.pid and not is_process(run):
                gone = f"process {run.pid}, which ran it, has exited; `kittiwake up` resumes from its data"
                raise KittiwakeError(f"cluster {run.name!r} does not run: {gone}") from error
            why = str(error) or f"no answer within {ANSWER_S:g} s (it may be overloaded, or its disk may hang)"
            if not run.pid:
                advice = "; if no standby takes over, `kittiwake up` resumes from the store"
                why = f"{run.host}:{run.port}: {why}{lookup_failure or advice}"
            raise KittiwakeError(f"the coordinator of {run.name!r} does not answer: {why}") from error

    return Admin(ask, by=account())


def _relocate(config: Config, run: RunFile) -> RunFile:
    """Return the run file with the coordinator's current address. Blocking."""
    if not run.pid:
        return locate(config)
    with contextlib.suppress(ClusterEnded):
        if (found := find_coordinator(config, bytes.fromhex(run.secret))) is not None:
            return msgspec.structs.replace(run, host=found.host, port=found.port)
    return run


def open_admin(config: Config) -> Admin:
    """Return an `Admin` client for the running cluster with this configuration.

    Raises KittiwakeError if the cluster is not running.
    """
    return admin_of(run_file_of(config), config=config)


def run_file_of(config: Config) -> RunFile:
    """Return the run file of the running cluster, from the store if need be. Blocking; raises KittiwakeError."""
    if not config.is_detached:
        return read_run_file(config)
    with contextlib.suppress(KittiwakeError):
        cached = read_run_file(config)
        if is_process(cached):  # it was started before the configuration had a store
            return cached
        if not cached.pid and cached.name == config.name:
            settings = msgspec.to_builtins(config)
            if (cached.settings or {}).get("store") == settings["store"]:
                return msgspec.structs.replace(cached, settings=settings)
    return locate(config)


def is_stopped(config: Config) -> bool:
    """Return whether the cluster is known to be stopped. One that merely does not respond is not. Blocking."""
    try:
        if config.is_detached:
            with contextlib.suppress(NotRunning):
                locate(config)
                return False
        return not is_up(Running(run_file_in(config.directory), config))
    except FileNotFoundError, msgspec.DecodeError:  # the file is written atomically, so only a power loss damages it
        return True
    except StoreError, OSError:
        return False


async def read_status(config: Config) -> ClusterStatus:
    """Return the status of the running cluster. Raises KittiwakeError if it does not respond."""
    return await open_admin(config).status()


async def _ask(run: RunFile, request: Question, reach_s: float | None = None) -> Answer | Status:
    """Send one request. Raises _NotSent if the handshake fails, or takes longer than `reach_s`."""
    loop = asyncio.get_running_loop()
    answer: asyncio.Future[Answer | Status] = loop.create_future()
    # The caller may time out before the error arrives. Retrieve the exception so that asyncio does not warn.
    answer.add_done_callback(lambda done: done.cancelled() or done.exception())
    lane = Lane()
    sent: asyncio.Future[None] = loop.create_future()

    def up(protocol: LaneProtocol, _: Identity, received: int) -> None:
        lane.connect(received)
        lane.send(encode_message(request))
        protocol.write(lane.poll())
        sent.set_result(None)

    def frames(_: LaneProtocol, bodies: list[bytes]) -> None:
        for body in bodies:
            message = lane.receive(body)
            if message is not None and not answer.done():
                decoded = decode_message(message)
                assert isinstance(decoded, Answer | Status), f"{type(decoded).__name__} to an operator"
                answer.set_result(decoded)

    def down(_: LaneProtocol, reason: str) -> None:
        if not answer.done():
            answer.set_exception(ConnectionError(reason))

    identity = Identity(OPERATOR, secrets.randbelow(1 << 31), 1)
    settings = msgspec.convert((run.settings or {}).get("lanes", {}), LaneSettings)

    def make_protocol() -> LaneProtocol:
        secret, target = bytes.fromhex(run.secret), Identity(*COORDINATOR_PEER, 0)
        return LaneProtocol(identity, secret, target=target, up=up, frames=frames, down=down)

    with contextlib.ExitStack() as cleanup:
        try:
            async with asyncio.timeout(reach_s):
                cleanup.callback((await LaneSockets(settings).connect(make_protocol, run.host, run.port)).abort)
                either: list[asyncio.Future[Any]] = [sent, answer]
                await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if not sent.done():
                return await answer  # raises the reason why the handshake failed
        except OSError as error:
            if not sent.done():
                raise _NotSent(str(error)) from error
        return await answer
