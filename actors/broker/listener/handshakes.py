"""Runs the TLS handshakes of clients on a dedicated thread.

A handshake takes 0.3 to 5 ms of CPU time, depending on the certificate and key exchange. asyncio runs handshakes on the
event loop, where 1,000 reconnecting clients would stall all others for 300 ms.

The thread alternates between two queues:

* First steps are taken newest first. Otherwise, once the wait exceeded the clients' timeout, every handshake would
  serve a client that had just given up, and none would succeed.
* Later steps are taken in order. A client sends its login together with its last handshake message. If that waited
  under newer steps, the broker would accept the login as the client gives up, and then publish its will.

While several handshakes are pending, the port and the thread work in batches. The logins of a batch share one commit
and their messages to other processes, which cost more than the handshake itself.
"""

import asyncio
import contextlib
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from itertools import islice
from typing import Protocol

from actors.broker.listener.certificate_files import CertificateFiles
from actors.broker.listener.tls_contexts import TlsContexts
from actors.broker.process.priority import give_way

HELLO_S, ANSWER_S = 5.0, 30.0
"""Timeouts for a client's first TLS handshake message, and for each later one.

Time spent in the broker's own queue does not count. The second timeout is long because one busy program may run many
clients, and aborting wastes the work already done.
"""
MQTT_HELLO_S = 60.0
"""The timeout for the first handshake message of an MQTT client, whose modem may be slow to send it."""
MAX_PENDING = 4096
"""Maximum pending handshakes. Beyond it the oldest is aborted, since it is the closest to timing out."""
QUEUED_MAX = 256
"""With this many steps queued for the thread, new connections wait in the lobby."""
BATCH_MAX = 32
"""The most results that the event loop gets in one iteration. In a storm, thousands would stall it for seconds."""
LATE_BATCH_MAX = 128
"""The most handshake results per batch while the event loop is still busy with the previous batch."""
PAUSE_EACH_S, PAUSE_MAX_S = 0.01, 0.05
"""The pause between batches: so long for each pending handshake but the first, up to a limit.

A fixed pause would slow down a program that opens one connection after another.
"""
REFRESH_S = 2.0
"""How often the certificate files are checked while no client connects."""
READ_BYTES = 64 << 10


class Handshaking(Protocol):
    def advance_handshake(self, contexts: TlsContexts) -> Exception | None:
        """Run one handshake step on the handshake thread. Return None if the handshake is complete."""

    def handshake_advanced(self, error: Exception | None) -> None:
        """Handle the result of `advance_handshake` on the event loop."""

    def abort_handshake(self, reason: str) -> None:
        """Close the connection before its handshake is complete."""


Results = list[tuple[Handshaking, Exception | None]]


class Handshakes:
    """Schedules the TLS handshakes of one connection point.

    Args:
        failed: Called with the client's address and the reason when a handshake fails.
    """

    def __init__(self, files: CertificateFiles, failed: Callable[[str, str], None]) -> None:
        self.files = files
        self._failed = failed
        self.read_buffer = memoryview(bytearray(READ_BYTES))
        self._loop = asyncio.get_running_loop()
        self._pending: dict[Handshaking, asyncio.TimerHandle] = {}
        """Connections with an unfinished handshake, oldest first, and the timeout for their next message."""
        self._first_steps: OrderedDict[Handshaking, None] = OrderedDict()
        self._later_steps: OrderedDict[Handshaking, None] = OrderedDict()
        """The connections that are ready for their next step. `_changed` guards both queues."""
        self._changed = threading.Condition()
        self._may_report = threading.Semaphore()  # released when the event loop has handled the previous batch
        self._is_reporting = False  # whether the event loop has a batch that it has not handled
        self._stopped = False
        self._thread = threading.Thread(target=self._work, name="handshakes", daemon=True)
        self._thread.start()
        self._refreshing = self._loop.call_later(REFRESH_S, self._refresh)

    @property
    def descriptors(self) -> int:
        return len(self._pending)

    @property
    def _queued(self) -> int:
        return len(self._first_steps) + len(self._later_steps)

    @property
    def is_behind(self) -> bool:
        return self._queued >= QUEUED_MAX

    def pause_s(self) -> float:
        """Return how long the next batch should collect new connections or steps."""
        return min(max(len(self._pending) - 1, 0) * PAUSE_EACH_S, PAUSE_MAX_S)

    def _refresh(self) -> None:
        self.files.refresh()
        self._refreshing = self._loop.call_later(REFRESH_S, self._refresh)

    def close(self) -> None:
        self._refreshing.cancel()
        for client in list(self._pending):
            client.abort_handshake("the port is closed")
        with self._changed:
            self._stopped = True
            self._changed.notify()
        self._may_report.release()

    def begin(self, client: Handshaking, *, is_mqtt: bool = False) -> None:
        """Start the timeout for a new connection, and reload the certificate if it has changed."""
        self.files.refresh()
        self.files.announce_trust()  # not earlier, because the state machine starts after the port is bound
        if (aborted := len(self._pending) - MAX_PENDING) >= 0:
            # Several connections begin in one iteration, and an aborted one stays listed until the next.
            next(islice(self._pending, aborted, None)).abort_handshake(f"{MAX_PENDING} handshakes are pending")
        self.wait(client, MQTT_HELLO_S if is_mqtt else HELLO_S)

    def wait(self, client: Handshaking, seconds: float) -> None:
        """Set the timeout for a client's next handshake message."""
        late = f"the next message of the handshake has not come within {seconds:g} s"
        self._pending[client] = self._loop.call_later(seconds, client.abort_handshake, late)

    def step(self, client: Handshaking, *, is_first: bool) -> None:
        """Queue the client's next handshake step for the thread."""
        self._pending[client].cancel()
        with self._changed:
            (self._first_steps if is_first else self._later_steps)[client] = None
            self._changed.notify()

    def done(self, client: Handshaking) -> None:
        self._pending.pop(client).cancel()

    def lost(self, client: Handshaking, address: str, reason: str) -> None:
        """Report a connection that closed before its handshake finished."""
        self.done(client)
        with self._changed:
            self._first_steps.pop(client, None)
            self._later_steps.pop(client, None)
        self._failed(address, reason)

    def _work(self) -> None:
        give_way()
        while results := self._run_batch():
            self._may_report.acquire()
            self._is_reporting = True
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                self._loop.call_soon_threadsafe(self._report, results)
            if not self._queued and (pause_s := self.pause_s()):
                time.sleep(pause_s)

    def _run_batch(self) -> Results:
        """Wait for a step, and run the queued ones. Return nothing once the port is closed."""
        results: Results = []
        while len(results) < (LATE_BATCH_MAX if self._is_reporting else BATCH_MAX):
            with self._changed:
                self._changed.wait_for(lambda: self._queued or self._stopped or results)
                if self._stopped:
                    return []
                if not self._queued:
                    break
                is_later = bool(self._later_steps) and (len(results) % 2 == 0 or not self._first_steps)
                client, _ = self._later_steps.popitem(last=False) if is_later else self._first_steps.popitem()
            results.append((client, client.advance_handshake(self.files.contexts)))
        return results

    def _report(self, results: Results) -> None:
        # Logins go last: the other clients get their replies sooner, and similar work runs faster in a row.
        for client, error in sorted(results, key=lambda result: result[1] is None):
            self._loop.call_soon(client.handshake_advanced, error)  # separately, so that an exception affects only one
        self._loop.call_soon(self._reported)

    def _reported(self) -> None:
        self._is_reporting = False
        self._may_report.release()
