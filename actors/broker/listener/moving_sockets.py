"""Takes a moving client's socket out of one event loop, and puts it into that of another connection point.

A socket that cannot be passed returns to this event loop. A TLS connection cannot move, so its client is disconnected,
and the next connection from its address is *diverted*: passed on before its handshake.
"""

import asyncio
import contextlib
import logging
import random
import socket
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from actors.broker.listener.client_socket import ClientSocket
from actors.broker.listener.gathering import Gathering
from actors.broker.listener.siblings import Siblings
from actors.broker.listener.socket_passing import RETRY_S, WAIT_LIMIT_S, PassedSocket, SocketPassing
from actors.broker.process.tasks import Tasks
from cluster.messages import PassClient

log = logging.getLogger("kittiwake")

DIVERT_S = 10.0
"""How long new connections are diverted after a donor's latest announcement."""
WARN_EVERY_S = 10.0


@dataclass(slots=True)
class Expected:
    """The connections that one announcement expects for a connection point."""

    slot: int
    until_s: float  # by the event loop's clock
    addresses: Counter[str]  # how many may still come from each IP address


class MovingSockets:
    """Executes PassClient and DivertClients. `attach` hands an arriving socket to the event loop."""

    def __init__(
        self,
        siblings: Siblings,
        slot: int,
        incarnation: int,
        gathering: Gathering,
        attach: Callable[[socket.socket, PassedSocket], Awaitable[None]],
    ) -> None:
        self._passing = SocketPassing(siblings, slot, incarnation, lambda *one: self._tasks.start(self._adopt(*one)))
        self._gathering = gathering
        self._attach = attach
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks()
        self._leaving: dict[int, PassedSocket] = {}  # by connection, until the socket's output has been written
        self.is_serving = asyncio.Event()
        """Sockets wait for this. Until the users are known, a login would be granted every permission."""
        self._diverted: list[Expected] = []
        self._warn_after_s = 0.0

    async def _adopt(self, client: socket.socket, passed: PassedSocket) -> None:
        with contextlib.ExitStack() as cleanup:
            cleanup.enter_context(client)
            await self.is_serving.wait()
            cleanup.pop_all()
        client.setblocking(False)
        with contextlib.suppress(OSError):  # the client has already disconnected
            await self._attach(client, passed)

    def pass_on(self, client: ClientSocket, order: PassClient) -> None:
        """Start passing a paused socket, or add bytes that were read from it just before."""
        if order.connection in self._leaving:
            self._leaving[order.connection].unread += order.unread
            return
        passed = PassedSocket(client.port, client.proxied, client.is_pinned, order.state, order.unread)
        self._leaving[order.connection] = passed
        self._tasks.start(self._leave(client, order.slot, passed))

    async def _leave(self, client: ClientSocket, slot: int, passed: PassedSocket) -> None:
        self._gathering.closed(client.number)  # the state machine returns a delayed read to `pass_on`
        until_s = self._loop.time() + WAIT_LIMIT_S
        while client.has_unwritten and self._loop.time() < until_s:
            await asyncio.sleep(RETRY_S)
        del self._leaving[client.number]
        passed.has_returned = client.has_unwritten  # the client has not read its output in time
        try:
            taken = client.detach()
        except OSError as error:
            self._warn(slot, error)
            return
        if passed.has_returned or not await self._send(slot, taken, passed):
            passed.has_returned = True
            await self._adopt(taken, passed)

    async def _send(self, slot: int, client: socket.socket, passed: PassedSocket) -> bool:
        try:
            await self._passing.send(slot, client, passed)
        except Exception as error:  # whatever has failed, the client must not lose its socket
            self._warn(slot, error)
            return False
        client.close()
        return True

    def _warn(self, slot: int, error: Exception) -> None:
        if self._loop.time() >= self._warn_after_s:
            self._warn_after_s = self._loop.time() + WARN_EVERY_S
            log.warning("sockets cannot be passed to connection point %d: %s", slot, str(error) or "it is not reading")

    def divert(self, slot: int, addresses: list[str]) -> None:
        """Expect one connection for `slot` from each address. Without addresses, renew the slot's deadlines."""
        until_s = self._loop.time() + DIVERT_S
        self._expire()
        if addresses:
            self._diverted.append(Expected(slot, until_s, Counter(addresses)))
        for one in () if addresses else self._diverted:
            if one.slot == slot:
                one.until_s = until_s

    def _expire(self) -> None:
        now_s = self._loop.time()
        self._diverted = [one for one in self._diverted if one.until_s > now_s]

    async def diverts(self, accepted: socket.socket, passed: PassedSocket) -> bool:
        """Pass a new MQTT connection on before its TLS handshake, if that is wanted. Return whether it has left."""
        protocol, _ = passed.port  # "" for the SDK
        if not self._diverted or passed.is_pinned or not protocol:
            return False
        self._expire()
        address = passed.proxied.source or accepted.getpeername()[0]
        if not (found := [one for one in self._diverted if one.addresses.get(address)]):
            return False
        # Clients behind one NAT look alike, and only some of them arrive here. A random choice keeps the proportions.
        (expected,) = random.choices(found, [one.addresses[address] for one in found])
        expected.addresses[address] -= 1
        return await self._send(expected.slot, accepted, passed)

    def close(self) -> None:
        self._tasks.cancel()
        self._passing.close()
