"""Close a client that the application no longer references.

The event loop references the connection, but the connection and the timers reference the client only weakly. The
client therefore lives as long as the application has the client, one of its streams, or a task that waits for either.
"""

import warnings
import weakref
from collections.abc import Callable

from cluster.client.channel import Channel


def weakly[**P](method: Callable[P, None]) -> Callable[P, None]:
    """Return a function that calls a bound method for as long as the method's object exists."""
    reference = weakref.WeakMethod(method)

    def call(*arguments: P.args, **keywords: P.kwargs) -> None:
        if (alive := reference()) is not None:
            alive(*arguments, **keywords)

    return call


def close_abandoned(channel: Channel, close: Callable[[], object]) -> None:
    """Run `close` in the client's event loop, and warn. The garbage collector calls this, in any thread."""
    was_open = channel.is_open
    if channel.call_threadsafe(close) and was_open:
        warnings.warn(f"unclosed client {channel.protocol.client_id}", ResourceWarning, stacklevel=1)
