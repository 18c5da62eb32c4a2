"""The state that all routes of the web server share."""

import asyncio
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field

from actors.services.web.files import PageFiles
from cluster.admin import Admin
from cluster.client import Client
from cluster.config import Config


@dataclass(slots=True)
class Delivery:
    """What the map shows of the health verdict. The console's `ClusterWatch` keeps it up to date."""

    is_late: bool = False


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
    run_id: str = field(default_factory=lambda: secrets.token_hex(4), kw_only=True)
    """Identifies this start of the server. An open page that sees another one fetches its settings again."""
    delivery: Delivery = field(default_factory=Delivery, kw_only=True)
    files: PageFiles = field(default_factory=PageFiles)
    demo: dict[str, int] | None = None
    """The status of `kittiwake demo` for the page's header, or None outside the demo."""
