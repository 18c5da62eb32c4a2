"""Sends admin requests to the coordinator of a cluster that runs on this machine.

The cluster's run file holds the coordinator's address. Each request opens its own connection.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from typing import Any

import msgspec

from actors.runtime.lane_sockets import LaneSockets
from actors.runtime.transport import Identity, LaneProtocol
from actors.startup.run_files import RunFile, is_process, read_run_file, remove_run_file, run_path, write_run_file
from cluster.admin import Admin, Document, Question
from cluster.config import STOP_SWAP_STOPS, Config, LaneSettings
from cluster.errors import KittiwakeError
from cluster.messages import COORDINATOR_PEER, OPERATOR, Answer, Status
from cluster.wire.codec import decode_message, encode_message
from cluster.wire.lane import Lane

__all__ = [
    "RunFile",
    "admin_of",
    "open_admin",
    "read_run_file",
    "read_status",
    "remove_run_file",
    "run_path",
    "write_run_file",
]

log = logging.getLogger("kittiwake")

ANSWER_S = 5.0
"""Timeout for an admin request. The coordinator replies without waiting for other processes."""


def admin_of(run: RunFile, *, warns: bool = True) -> Admin:
    """Return an `Admin` client for the cluster that wrote this `run.json`. Its methods raise KittiwakeError.

    Args:
        warns: Log a warning when a scaling operation uses the `stop_swap` strategy, which interrupts service.
    """

    async def ask(request: Question) -> Answer | Status:
        try:
            return await asyncio.wait_for(_ask(run, request), ANSWER_S)
        except (TimeoutError, OSError) as error:
            if not is_process(run):
                gone = f"process {run.pid}, which ran it, has exited; `kittiwake up` resumes from its data"
                raise KittiwakeError(f"cluster {run.name!r} does not run: {gone}") from error
            why = str(error) or f"no answer within {ANSWER_S:g} s"
            raise KittiwakeError(f"the coordinator of {run.name!r} does not answer: {why}") from error

    return Admin(ask, _warn) if warns else Admin(ask)


def _warn(operation: Document) -> None:
    if operation["strategy"] == "stop_swap":
        log.warning(STOP_SWAP_STOPS)


def open_admin(config: Config) -> Admin:
    """Return an `Admin` client for the running cluster with this configuration.

    The client logs no warnings, because commands print their own. Raises KittiwakeError if the cluster is not running.
    """
    return admin_of(read_run_file(config), warns=False)


async def read_status(config: Config) -> dict[str, Any]:
    """Return the status of the running cluster. Raises KittiwakeError if it does not respond."""
    return await open_admin(config).status()


async def _ask(run: RunFile, request: Question) -> Answer | Status:
    loop = asyncio.get_running_loop()
    answer: asyncio.Future[Answer | Status] = loop.create_future()
    # The caller may time out before the error arrives. Retrieve the exception so that asyncio does not warn.
    answer.add_done_callback(lambda done: done.cancelled() or done.exception())
    lane = Lane()

    def up(protocol: LaneProtocol, other: Identity, received: int) -> None:
        del other
        lane.connect(received)
        lane.send(encode_message(request))
        protocol.write(lane.poll())

    def frames(protocol: LaneProtocol, bodies: list[bytes]) -> None:
        del protocol
        for body in bodies:
            message = lane.receive(body)
            if message is not None and not answer.done():
                decoded = decode_message(message)
                assert isinstance(decoded, Answer | Status), f"{type(decoded).__name__} to an operator"
                answer.set_result(decoded)

    def down(protocol: LaneProtocol, reason: str) -> None:
        del protocol
        if not answer.done():
            answer.set_exception(ConnectionError(reason))

    own = Identity(OPERATOR, secrets.randbelow(1 << 31), 1)
    settings = msgspec.convert((run.settings or {}).get("lanes", {}), LaneSettings)
    transport = await LaneSockets(settings).connect(
        lambda: LaneProtocol(
            own,
            bytes.fromhex(run.secret),
            target=Identity(*COORDINATOR_PEER, 0),
            received=lambda _: 0,
            up=up,
            frames=frames,
            down=down,
        ),
        run.host,
        run.port,
    )
    try:
        return await answer
    finally:
        transport.abort()
