"""Asks the coordinator of a cluster that runs on this machine, as commands do.

The run file says where the coordinator listens. Each question has a lane of its own, which ends with the answer.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from typing import Any

from actors.runtime.transport import Identity, LaneProtocol
from actors.startup.run_files import RunFile, is_process, read_run_file, remove_run_file, run_path, write_run_file
from cluster.admin import Admin, Document, Question
from cluster.config import STOP_SWAP_STOPS, Config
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
"""How long the coordinator may take to answer; it never waits for others to do so."""


def admin_of(run: RunFile, *, warns: bool = True) -> Admin:
    """Return the `Admin` of the cluster that has written this run file. Its calls raise KittiwakeError.

    warns: the log says what a strategy stops while it changes the cluster.
    """

    async def ask(question: Question) -> Answer | Status:
        try:
            return await asyncio.wait_for(_ask(run, question), ANSWER_S)
        except (TimeoutError, OSError) as error:
            if not is_process(run):
                gone = f"process {run.pid}, which kept it up, is gone; `kittiwake up` goes on from its data"
                raise KittiwakeError(f"cluster {run.name!r} does not run: {gone}") from error
            why = str(error) or f"no answer within {ANSWER_S:g} s"
            raise KittiwakeError(f"the coordinator of {run.name!r} does not answer: {why}") from error

    return Admin(ask, _warn) if warns else Admin(ask)


def _warn(operation: Document) -> None:
    if operation["strategy"] == "stop_swap":
        log.warning(STOP_SWAP_STOPS)


def open_admin(config: Config) -> Admin:
    """Return the `Admin` for a command about the running cluster with this configuration.

    It warns of nothing: commands write their own lines. Raises: KittiwakeError if none runs here.
    """
    return admin_of(read_run_file(config), warns=False)


async def read_status(config: Config) -> dict[str, Any]:
    """Ask the running cluster of this configuration for its status. Raises KittiwakeError if none answers."""
    return await open_admin(config).status()


async def _ask(run: RunFile, question: Question) -> Answer | Status:
    loop = asyncio.get_running_loop()
    answer: asyncio.Future[Answer | Status] = loop.create_future()
    # The caller may have given up before the error comes: then asyncio need not warn that nobody has taken it.
    answer.add_done_callback(lambda done: done.cancelled() or done.exception())
    lane = Lane()

    def up(protocol: LaneProtocol, other: Identity, received: int) -> None:
        del other
        lane.connect(received)
        lane.send(encode_message(question))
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
    transport, _ = await loop.create_connection(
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
