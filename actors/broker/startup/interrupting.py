"""Lets SIGINT and SIGTERM interrupt a blocking call on the main thread, where asyncio's handlers cannot run."""

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from types import FrameType

SIGNALS = (signal.SIGINT, signal.SIGTERM)


_HELD = [False]
"""Whether SIGINT and SIGTERM are currently deferred."""


class BrokenOff(Exception):
    """A signal interrupted the blocking call."""

    def __init__(self, number: int) -> None:
        self.number = number
        super().__init__(signal.Signals(number).name)

    def pass_on(self) -> None:
        """Raise the signal again, so that the caller's own handlers receive it."""
        if (handler := signal.getsignal(self.number)) is not None:
            signal.signal(self.number, handler)  # Ray's shutdown removes it in native code, which Python does not see
        signal.raise_signal(self.number)


class _Signal(BaseException):
    """Aborts the call. It derives from BaseException, because the call may catch every Exception."""


@contextlib.contextmanager
def held() -> Iterator[None]:
    """Protect a block from being interrupted by SIGINT or SIGTERM.

    A signal that arrives within the block is deferred until the enclosing `call` returns.
    """
    _HELD[0] = True
    try:
        yield
    finally:
        _HELD[0] = False


def call[T](work: Callable[[], T]) -> T:
    """Run `work` and return its result. Raises BrokenOff if SIGINT or SIGTERM arrives meanwhile.

    Both signal handlers are restored afterwards, even if `work` replaced them. Off the main thread, this simply calls
    `work`.
    """
    if threading.current_thread() is not threading.main_thread():
        return work()
    got: list[int] = []

    def handle(number: int, _: FrameType | None) -> None:
        got.append(number)
        if not _HELD[0]:
            raise _Signal

    former = {number: signal.getsignal(number) for number in SIGNALS}
    try:
        try:
            for number in SIGNALS:
                signal.signal(number, handle)
            result = work()
        finally:
            for number, handler in former.items():
                with contextlib.suppress(TypeError):  # a handler installed outside Python cannot be restored
                    signal.signal(number, handler)
    except _Signal:
        raise BrokenOff(got[0]) from None
    except SystemExit as error:  # raised by a SIGTERM handler that `work` installed
        raise BrokenOff(signal.SIGTERM) from error
    except Exception:
        if not got:  # otherwise the signal takes precedence, or the caller might try again
            raise
    if got:
        raise BrokenOff(got[0])
    return result
