"""Runs the web server as a child process (`__main__.py`).

The parent is `kittiwake up`, `kittiwake demo`, or the coordinator of a detached cluster. It owns the listening socket,
so the address is stable and browsers queue during a restart. The child reads the configuration from stdin, and then
the demo's status updates.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import AsyncIterator, Callable

from actors.child_process import ChildProcess
from actors.web.listening import listen, page_url
from cluster.config import Config

NICENESS = 5
"""Added to the child's niceness, so that the cluster's processes take priority."""


class WebChild(ChildProcess):
    def __init__(
        self, config: Config, listener: socket.socket, say: Callable[[str], None], host: str | None = None
    ) -> None:
        command = ["actors.web", str(listener.fileno())]
        super().__init__("web", command, [config, None], say, pass_fds=[listener.fileno()], niceness=NICENESS)
        self.url = page_url(config, listener, host)
        self._news: dict[str, int] = {}

    def announce(self, **news: int) -> None:
        """Update the demo status shown in the page's header."""
        self._news |= news
        self.documents[1] = self._news
        self.write(self._news)


@contextlib.asynccontextmanager
async def web_child(
    config: Config, say: Callable[[str], None], host: str | None = None
) -> AsyncIterator[WebChild | None]:
    """Run the web process within the block, or yield None if it is disabled.

    Args:
        say: Receives restart messages.
        host: The host in the page's URL if `web.host` is a wildcard address. None uses loopback.
    """
    if not config.web.enabled:
        yield None
        return
    with listen(config.web) as listener:
        child = WebChild(config, listener, say, host)
        async with child.run():
            yield child
