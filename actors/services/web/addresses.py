"""Formats the web page's URLs for the commands that print them."""

import sys
from typing import TextIO

from actors.broker.clients.service_login import has_secret, has_users, login_hint
from actors.services.web.console.key import ensure_key
from cluster.config import Config


def console_address(url: str, key: str, stream: TextIO) -> str:
    """Return the console's address for printing. Only a terminal gets the key, because others may read a log."""
    return f"{url}cluster#{key}" if stream.isatty() else f"{url}cluster (its key: kittiwake web --print-key)"


def address_lines(config: Config, url: str) -> list[str]:
    """Return the lines for stderr with the URLs of the map and the console.

    A hint is added if the cluster has users but the map has no credentials. A missing console key is created.
    """
    key = ensure_key(config)
    lines = [f"the map: {url}  the console: {console_address(url, key, sys.stderr)}"]
    if config.web.login == "required":
        if not has_users(config):
            lines.append("the map needs a login (web.login), but the cluster has no users: kittiwake user add NAME")
    elif has_users(config) and not has_secret(config):
        lines.append(f"the map needs a login of its own: {login_hint(config)}")
    return lines
