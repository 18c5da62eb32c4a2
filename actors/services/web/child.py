"""Runs the web server as a child process (`__main__.py`).

The parent is `kittiwake up`, `kittiwake demo`, or the coordinator of a detached cluster. It owns the listening socket,
so the address is stable and browsers queue during a restart. The child reads the configuration from stdin, and then
the demo's status updates.
"""

import contextlib
import socket
from collections.abc import AsyncIterator, Callable
from functools import partial

from actors.broker.process.child_process import ChildProcess
from actors.services.web.listening import listen, page_url, with_api_devices
from actors.services.web.map_files import file_fingerprints
from cluster.config import Config
from cluster.helpers.installation import installed_name

NICENESS = 5
"""Added to the child's niceness, so that the cluster's processes take priority."""


def _inputs_of(config: Config) -> object:
    """Return the reloadable settings that the web process uses."""
    web = config.web
    return web, config.client_port.tls, (config.mqtt.payloads, config.mqtt.devices) if web.api else None


class WebChild(ChildProcess):
    def __init__(
        self, config: Config, listener: socket.socket, say: Callable[[str], None], host: str | None = None
    ) -> None:
        command = [installed_name("actors.services.web"), str(listener.fileno())]
        super().__init__("web", command, [config, None], say, pass_fds=[listener.fileno()], niceness=NICENESS)
        self._url_of = partial(page_url, listener=listener, machine=host)
        self.url = self._url_of(config)
        self._inputs = _inputs_of(config)
        self.files = file_fingerprints(config.web)
        """The state of the files with which the process was started."""
        self._news: dict[str, int] = {}

    async def update(self, config: Config) -> None:
        """Apply a reloaded configuration. Restart the process only if it is affected."""
        self.documents[0] = config
        inputs, files = _inputs_of(config), file_fingerprints(config.web)
        if (inputs, files) != (self._inputs, self.files):
            self._inputs, self.files, self.url = inputs, files, self._url_of(config)
            await self.restart()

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
        say: Receives warnings and restart messages.
        host: The host in the page's URL if `web.host` is a wildcard address. None uses loopback.
    """
    if not config.web.enabled:
        yield None
        return
    with listen(config.web) as listener:
        child = WebChild(with_api_devices(config, say), listener, say, host)
        async with child.run():
            yield child
