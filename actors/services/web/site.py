"""The state that all routes of the web server share."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from actors.services.web.files import PageFiles
from cluster.admin import Admin
from cluster.client import Client
from cluster.config import Config


@dataclass
class Site:
    """The configuration, static files and cluster access of one web server."""

    config: Config
    connect: Callable[..., Client]
    """Returns a client, logged in as `web.user` if the cluster has users. Raises KittiwakeError if it is down.

    For a local cluster it also accepts the arguments of `local_client`.
    """
    local: bool = True
    """Whether the cluster's data directory is on this machine. The console requires this."""
    admin: Admin | None = field(default=None, kw_only=True)
    """The console's admin client. None uses the coordinator named in the cluster's `run.json`."""
    is_main: bool = field(default=False, kw_only=True)
    """Whether the cluster has started this server. It then takes Web Push over from any `kittiwake web`."""
    writing_records: asyncio.Lock = field(default_factory=asyncio.Lock, kw_only=True)
    """Lets the console and Web Push take turns, because they write their records under one client id."""
    files: PageFiles = field(default_factory=PageFiles)
    demo: dict[str, int] | None = None
    """The status of `kittiwake demo` for the page's header, or None outside the demo."""
