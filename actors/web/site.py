"""What the parts of the web server share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from actors.web.files import PageFiles
from cluster.admin import Admin
from cluster.client import Client
from cluster.config import Config


@dataclass
class Site:
    """One web page and its cluster.

    connect: returns a client of the cluster for `async with`, logged in as `web.user` if the cluster has users. Raises
             KittiwakeError while the cluster is not up. A local one takes `user`, `password` and `client_id`.
    admin:   whom the console asks; None for the coordinator that the run file names.
    local:   whether the cluster's data directory is on this machine. Without it there is no console.
    demo:    what `kittiwake demo` has to say in the page's header; None outside the demo.
    """

    config: Config
    connect: Callable[..., Client]
    local: bool = True
    admin: Admin | None = field(default=None, kw_only=True)
    files: PageFiles = field(default_factory=PageFiles)
    demo: dict[str, int] | None = None
