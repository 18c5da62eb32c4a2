"""Opens the web server's listening socket, and checks its settings before startup."""

import contextlib
import os
import re
import socket
from collections.abc import Callable

from actors.broker.listener.certificate_files import read_certificate
from actors.broker.startup.run_files import running_at
from actors.services.web.about import About
from cluster.client.address import join_address
from cluster.config import Config, WebSettings
from cluster.config.ngsi import NgsiSettings
from cluster.errors import ConfigError, KittiwakeError

USUAL_PORT = 7380
BACKLOG = 1024


def check_page(config: Config) -> None:
    """Raise KittiwakeError if the web page is enabled but could not start."""
    # if a cluster is already running, the launcher gives a clearer error
    if config.web.enabled and running_at(config.directory) is None:
        check_files(config)
        listen(config.web).close()


def check_files(config: Config) -> None:
    About(config.web)
    if config.web.push is not None:
        from actors.services.sinks.urls import AllowedUrls  # slow to import

        # Only Apple refuses a contact such as `mailto:me@localhost`, so the mistake would go unnoticed.
        if not re.fullmatch(r"(mailto:[^\s@<]+@|https://)[\w-]+\.\S+", config.web.push.contact):
            raise ConfigError("web.push.contact: expected mailto:NAME@DOMAIN or https://DOMAIN, with a public domain")
        try:
            AllowedUrls(config.web.push.endpoints)
        except ConfigError as error:
            raise ConfigError(f"web.push.endpoints: {error}") from error
    if config.web.tls is not None:
        read_certificate(config.web.tls, "web.tls")


def with_api_devices(config: Config, warn: Callable[[str], None]) -> Config:
    """Return the configuration with the rows of `mqtt.devices`, if the HTTP API needs them to read payloads.

    A running cluster's configuration has its rows already, and keeps them even if the file has changed.
    """
    devices = config.mqtt.devices
    if not config.web.api or devices is None or (not isinstance(devices, str) and devices.rows):
        return config
    from cluster.readings.devices import with_devices  # slow to import

    try:
        return with_devices(config)
    except ConfigError as error:  # this machine may lack the file, and the page and the other routes work without it
        warn(f"{error}; the HTTP API answers 503 to messages for topics and from LoRaWAN servers")
        return config


def listen(settings: WebSettings | NgsiSettings) -> socket.socket:
    """Return a socket listening on the host and port in the settings. Raises KittiwakeError if that fails."""
    family = socket.AF_INET6 if ":" in settings.host else socket.AF_INET
    if settings.port is None:
        with contextlib.suppress(OSError):
            return socket.create_server((settings.host, USUAL_PORT), family=family, backlog=BACKLOG)
    try:
        return socket.create_server((settings.host, settings.port or 0), family=family, backlog=BACKLOG)
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno and error.errno > 0 else "no such host"
        address = join_address(settings.host, settings.port or USUAL_PORT)
        server, key = ("the web page", "web") if isinstance(settings, WebSettings) else ("the NGSI server", "ngsi")
        raise KittiwakeError(f"{server} cannot listen on {address} ({key}.host, {key}.port): {reason}") from error


def page_url(config: Config, listener: socket.socket, machine: str | None = None) -> str:
    """Return the page's URL, with a trailing slash. A wildcard `web.host` is replaced by `machine`, or by loopback."""
    settings = config.web
    host = {"0.0.0.0": machine or "127.0.0.1", "::": machine or "::1"}.get(settings.host, settings.host)
    if config.web_tls is None:
        return f"http://{join_address(host, listener.getsockname()[1])}/"
    return f"https://{join_address(next(iter(settings.names), host), listener.getsockname()[1])}/"
