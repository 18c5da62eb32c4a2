"""Runs a command's coroutine. The first signal cancels it cleanly, and a second one exits immediately."""

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Any

from actors.broker.process.streams import drain_streams
from actors.tools.commands.failures import Interrupted

SIGNALS = (signal.SIGINT, signal.SIGTERM)
ONE_SIGNAL_S = 1.0
"""Signals within this interval count as one, because tools like `timeout` signal a process and then its group."""


def stop_signals() -> tuple[int, ...]:
    """Return the signals that stop a command. SIGHUP is not one under `nohup`, or in a broker, which reloads on it."""
    has_hangup = hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) is signal.SIG_DFL  # Windows has none
    return (*SIGNALS, signal.SIGHUP) if has_hangup else SIGNALS


class SignalHandlers:
    """Cancels a task on one of the `stop_signals`, and exits the process immediately on a second signal."""

    def __init__(self, loop: asyncio.AbstractEventLoop, task: asyncio.Task[Any]) -> None:
        self.got: int | None = None
        """The number of the first signal received, or None."""
        self._got_at = 0.0
        self._loop = loop
        self._task = task
        is_main_thread = threading.current_thread() is threading.main_thread()  # only that can have handlers
        self._numbers = stop_signals() if is_main_thread else ()

    def arm(self) -> None:
        """Install the handlers. Call this again after starting Ray, which replaces the SIGTERM handler."""
        for number in self._numbers:
            try:
                self._loop.add_signal_handler(number, self._interrupt, number)
            except NotImplementedError:  # on Windows
                signal.signal(number, lambda got, _: self._loop.call_soon_threadsafe(self._interrupt, got))

    def disarm(self) -> None:
        for number in self._numbers:
            try:
                self._loop.remove_signal_handler(number)
            except NotImplementedError:
                signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)

    def _interrupt(self, number: int) -> None:
        now = self._loop.time()
        if self.got is not None:
            if now - self._got_at < ONE_SIGNAL_S or number not in SIGNALS:  # a closed terminal asks for no haste
                return
            sys.stderr.write("kittiwake: ended at once\n")
            sys.stderr.flush()
            drain_streams()
            os._exit(128 + number)
        self.got, self._got_at = number, now
        if number == signal.SIGINT and sys.stderr.isatty():
            sys.stderr.write("\n")  # end the line after the terminal's ^C
            sys.stderr.flush()
        self._task.cancel()


def run[T](command: Callable[[SignalHandlers], Coroutine[Any, Any, T]], *, fast: bool = False) -> T:
    """Run a command's coroutine, on uvloop if `fast` and installed. Raises Interrupted if a signal cancelled it."""

    async def supervised() -> T:
        loop = asyncio.get_running_loop()
        task: asyncio.Task[T]

        async def inner() -> T:
            return await command(signals)

        task = loop.create_task(inner())
        signals = SignalHandlers(loop, task)
        signals.arm()
        try:
            return await task
        except asyncio.CancelledError:
            if signals.got is None:
                raise
            raise Interrupted(signals.got) from None
        finally:
            signals.disarm()

    with asyncio.Runner(loop_factory=_uvloop_factory() if fast else None) as runner:
        return runner.run(supervised())


def _uvloop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop
    except ModuleNotFoundError:
        return None
    factory: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop
    return factory
