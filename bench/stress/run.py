"""Runs one case on one broker, and turns a crash, a hang or a wrong delivery into a reported failure."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, NamedTuple

from bench.common.process import processor_s
from bench.common.workers import Workers
from bench.overload.mqtt.network import Address, call, stop
from bench.stress.clients import Crowd, Publisher, Receiver, audit_each
from bench.stress.meter import Meter, metering
from bench.stress.server import Server
from bench.stress.size import Size
from bench.sweep.other_brokers import IDLE_SHARE

TURN_S = 0.002
"""The longest time for which the clients' loop blocks the case."""
IDLE_S, IDLE_CHECKS = 0.25, 20
WRONG = ("missed", "duplicates", "out_of_order", "unexpected", "corrupt")
"""The counts of an audit that must be zero."""


class FailureError(RuntimeError):
    """The broker has failed the case."""


class Outcome(NamedTuple):
    results: dict[str, float]
    """The measurements by their titles. After a failure, they cover the time until then."""
    failure: str | None


class Run:
    """What a case works with.

    Args:
        patience_s: How long a case waits for a broker that makes no progress.
    """

    def __init__(self, server: Server, size: Size, patience_s: float) -> None:
        self.server, self.size, self.patience_s = server, size, patience_s
        self.crowd = Crowd(Address(0, None))
        self.workers = Workers()
        """The processes of the load that is too heavy for `crowd`."""
        self.results: dict[str, float] = {}
        self.may_disconnect = False
        """Whether the broker has a reason to disconnect clients."""

    async def start(self, command: str = "edge", **sections: Any) -> None:
        await self.server.start(command, **sections)
        self.crowd.address = Address(self.server.broker.port, None)

    async def until(self, is_done: Callable[[], bool], failure: str) -> None:
        """Wait while the clients make progress. Raises FailureError, with the text `failure` if they do not."""
        self.crowd.progressed_at = time.monotonic()
        while not is_done():
            if time.monotonic() > self.crowd.progressed_at + self.patience_s:
                raise FailureError(f"{failure}, and nothing happened for {self.patience_s:g} s")
            if self.crowd.disconnects and not self.may_disconnect:
                await asyncio.sleep(IDLE_S)  # a crash closes the sockets before it ends the process
                raise FailureError(f"{self.crowd.disconnects:,} clients were disconnected")
            await asyncio.sleep(0)

    async def call(self, name: str, method: str, *arguments: Any) -> Any:
        """Call a method of the load in a named process."""
        return await call(self.workers, name, method, *arguments)

    async def until_idle(self) -> None:
        """Wait a few seconds at most for the work that the broker does after its replies."""
        for _ in range(IDLE_CHECKS):
            before_s = sum(map(processor_s, self.server.broker.pids))
            await asyncio.sleep(IDLE_S)
            if sum(map(processor_s, self.server.broker.pids)) - before_s < IDLE_SHARE * IDLE_S:
                return

    async def publishers(self, count: int) -> list[Publisher]:
        new = [Publisher(self.crowd) for _ in range(count)]
        self.crowd.log_in(new)
        await self.until(lambda: all(one.is_online for one in new), "a publisher could not log in")
        return new

    async def subscribe(self, receivers: Sequence[Receiver], *, stay: bool) -> None:
        expected = self.crowd.subscribed + len(receivers)
        for receiver in receivers:
            receiver.leaves_after = None if stay else 0
        self.crowd.log_in(receivers)
        await self.until(lambda: self.crowd.subscribed >= expected, "not all sessions have subscribed")

    def bring_back(self, receivers: Sequence[Receiver], messages: int) -> None:
        """Let offline sessions return, each until it has a number of messages."""
        for receiver in receivers:
            receiver.leaves_after = messages
        self.crowd.log_in(receivers)

    async def acknowledged(self, publisher: Publisher) -> None:
        await self.until(lambda: publisher.is_settled, "a message was not acknowledged")

    async def delivered(self, count: int) -> None:
        """Wait until the crowd has received this many messages in all."""
        try:
            await self.until(lambda: self.crowd.delivered >= count, "others are missing")
        except FailureError as error:
            raise FailureError(f"{self.crowd.delivered:,} of {count:,} messages arrived; {error}") from None

    def metering(self) -> contextlib.AbstractContextManager[Meter]:
        return metering(lambda: self.server.broker.pids, self.results)

    def audit(self, publishers: Sequence[Publisher], receivers: Sequence[Receiver]) -> None:
        self.check(audit_each(publishers, receivers))

    def check(self, counts: Mapping[str, int]) -> None:
        """Raise FailureError if an audit has found a wrong delivery."""
        if wrong := [f"{counts[name]:,} {name.replace('_', ' ')}" for name in WRONG if counts.get(name)]:
            raise FailureError(f"{', '.join(wrong)} of {counts['owed']:,} messages")

    async def outcome_of(self, case: Callable[[Run], Awaitable[None]], limit_s: float) -> Outcome:
        """Run a case, and stop the broker and the clients."""
        failure = None
        try:
            async with asyncio.timeout(limit_s), asyncio.TaskGroup() as tasks:
                serving = tasks.create_task(self._serve_clients())
                await case(self)
                serving.cancel()
            self.server.check()
        except* (RuntimeError, OSError) as errors:
            failure = self._cause_of(errors.exceptions[0], limit_s)
            self.server.kill()
        finally:
            self.crowd.close()
            await stop(self.workers)
            await self.server.stop()
        return Outcome(self.results, failure)

    async def _serve_clients(self) -> None:
        checked_at = 0.0
        while True:
            self.crowd.turn(TURN_S)
            if self.crowd.now > checked_at + IDLE_S:
                checked_at = self.crowd.now
                if self.server.has_crashed:
                    raise FailureError("the broker has crashed")
            await asyncio.sleep(0)

    def _cause_of(self, error: BaseException, limit_s: float) -> str:
        if self.server.has_crashed:
            cause = "the broker has crashed"
        elif isinstance(error, TimeoutError):
            cause = f"not finished after {limit_s:g} s"
        else:
            cause = str(error).partition("\n")[0]
        return f"out of memory; {cause}" if "MemoryError" in self.server.log() else cause
