"""Lets the main thread of a Ray worker sleep.

That thread only passes actor calls on to the event loop's thread, but it wakes up every 10 ms to run Python's signal
handlers, and Ray has no setting for this. A signal handler that sleeps suspends these wake-ups. An actor call that
arrives meanwhile waits until the sleep ends; `ray.kill` and the results of outgoing calls do not.
"""

import _thread
import signal
import time

AWAKE_S = 0.005
"""How long before the tick that starts its next sleep the main thread wakes up, to pass on the calls that wait."""
_SIGNAL = signal.SIGURG
"""Ignored by default, and sent only to processes that ask for out-of-band socket data."""


class MainThread:
    """The main thread of this process."""

    def __init__(self) -> None:
        self._may_sleep = self._is_sleeping = False
        self._until_s = 0.0

    def allow_sleep(self) -> None:
        """Enable the sleeps. Call this on the main thread, which must not be the one that runs the event loop."""
        self._may_sleep = True
        signal.signal(_SIGNAL, self._on_signal)

    def sleep_until_multiple(self, period_s: float) -> None:
        """Suspend Ray's main thread until just before the next multiple of a period, without blocking the caller.

        Has no effect before `allow_sleep`, or in a sleep.
        """
        if self._may_sleep and (now_s := time.monotonic()) > self._until_s + AWAKE_S:
            self._until_s = (now_s // period_s + 1) * period_s - AWAKE_S
            _thread.interrupt_main(_SIGNAL)

    def _on_signal(self, *_: object) -> None:
        if not self._is_sleeping:  # handlers nest, and a chain of sleeps would hold up actor calls forever
            self._is_sleeping = True
            try:
                time.sleep(max(self._until_s - time.monotonic(), 0))
            finally:
                self._is_sleeping = False


main_thread = MainThread()
