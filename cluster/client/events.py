"""The events that report the state of a client's connection to the application."""

import asyncio
import inspect
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from cluster.client.notices import LOG

Kind = Literal["connected", "disconnected", "closed"]


@dataclass(frozen=True, slots=True)
class ConnectionEvent:
    """A change of a client's connection, as passed to the `on_connection` function of `connect`.

    Attributes:
        kind: "connected" after the first login and after each outage, "disconnected" when an outage begins, and
            "closed" when the client has ended permanently. A planned migration causes no event.
        reason: Why the connection or the client has ended. Empty for "connected".
    """

    kind: Kind
    reason: str = ""


class ConnectionEvents:
    """Calls the application's function in a task, so that its delays and exceptions cannot affect the connection."""

    def __init__(self, callback: Callable[[ConnectionEvent], object] | None = None) -> None:
        self._callback = callback
        self._kind: Kind = "disconnected"
        self._calls: set[asyncio.Task[None]] = set()  # the event loop references tasks only weakly

    def emit(self, kind: Kind, reason: str = "") -> None:
        """Report the connection's state, unless it is unchanged."""
        if self._callback is not None and kind != self._kind:
            self._kind = kind
            call = asyncio.create_task(_call(self._callback, ConnectionEvent(kind, reason)))
            self._calls.add(call)
            call.add_done_callback(self._calls.discard)


async def _call(callback: Callable[[ConnectionEvent], object], event: ConnectionEvent) -> None:
    try:
        if inspect.isawaitable(result := callback(event)):
            await result
    except Exception:
        LOG.exception("on_connection has failed for %s", event)
