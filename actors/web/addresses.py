"""Formats the web page's URLs for the commands that print them."""

from __future__ import annotations

from actors.clients.service_login import has_secret, has_users, login_hint
from actors.web.console.key import new_key, read_key
from cluster.config import Config


def address_lines(config: Config, url: str, *, keep_key: bool = False) -> list[str]:
    """Return the lines to print with the URLs of the map and the console.

    A hint is added if the cluster has users but the map has no credentials. Generates a new console key, unless
    `keep_key` is set and a key exists.
    """
    key = (read_key(config) if keep_key else None) or new_key(config)
    lines = [f"the map: {url}  the console: {url}cluster#{key}"]
    if config.web.login == "required":
        if not has_users(config):
            lines.append("the map needs a login (web.login), but the cluster has no users: kittiwake user add NAME")
    elif has_users(config) and not has_secret(config):
        lines.append(f"the map needs a login of its own: {login_hint(config)}")
    return lines
