"""Lets SIGINT and SIGTERM break off a call that blocks the main thread; an event loop would hear of them after it."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import TypeVar

T = TypeVar("T")
SIGNALS = (signal.SIGINT, signal.SIGTERM)


_HELD = [False]
"""Whether a signal has to wait until the call returns."""


class BrokenOff(Exception):
    """A signal has broken off the call. `pass_on` sends it again, to the handlers that are set outside of the call."""

    def __init__(self, number: int) -> None:
        self.number = number
        super().__init__(signal.Signals(number).name)

    def pass_on(self) -> None:
        """Raise the signal anew."""
        signal.raise_signal(self.number)


class _Signal(BaseException):
    """Ends the call, which may itself catch every Exception, but not this."""


@contextlib.contextmanager
def held() -> Iterator[None]:
    """Delay a signal until the call returns, for steps within it that must not be left half done."""
    _HELD[0] = True
    try:
        yield
    finally:
        _HELD[0] = False


def call(work: Callable[[], T]) -> T:
    """Return what `work` returns. Raises BrokenOff when SIGINT or SIGTERM comes meanwhile, and what `work` raises.

    The handlers of both signals are as before afterwards, whatever `work` has set. On another thread than the main one
    signals do nothing here.
    """
    if threading.current_thread() is not threading.main_thread():
        return work()
    got: list[int] = []

    def take(number: int, frame: FrameType | None) -> None:
        del frame
        got.append(number)
        if not _HELD[0]:
            raise _Signal

    former = {number: signal.getsignal(number) for number in SIGNALS}
    try:
        try:
            for number in SIGNALS:
                signal.signal(number, take)
            result = work()
        finally:
            for number, handler in former.items():
                with contextlib.suppress(TypeError):  # a handler that was not set from Python cannot be set again
                    signal.signal(number, handler)
    except _Signal:
        raise BrokenOff(got[0]) from None
    except SystemExit as error:  # a handler that `work` has set for SIGTERM ends the process so
        raise BrokenOff(signal.SIGTERM) from error
    if got:
        raise BrokenOff(got[0])
    return result
