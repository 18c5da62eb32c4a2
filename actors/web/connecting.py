"""How the web process reaches its cluster, and whom it logs in as."""

from __future__ import annotations

import asyncio
import random
import ssl
from collections.abc import Callable
from pathlib import Path

from actors.asking import read_status
from actors.run_files import read_run_file
from cluster.client import Client, Connector, connect
from cluster.client.address import parse_address
from cluster.client.tls import ALPN, refused
from cluster.config import Config
from cluster.errors import ConfigError, KittiwakeError
from cluster.loopback import is_loopback

SECRET_FILE = "web.secret"
CONNECT_S = 5.0


def secret_file(config: Config) -> Path:
    """Return the file with the secret of `web.user`."""
    given = config.web.password_file
    return config.directory / SECRET_FILE if given is None else Path(given)


def login_hint(config: Config) -> str:
    """Return how to let the page into a cluster with users."""
    return f"kittiwake user add {config.web.user} --role subscriber > {secret_file(config)}"


def read_secret(config: Config) -> str:
    """Return the secret of `web.user`. Raises ConfigError, which says how to make one."""
    try:
        secret = secret_file(config).read_text(encoding="utf-8", errors="replace").strip()
    except OSError as error:
        raise ConfigError(f"{secret_file(config)}: {error.strerror}; `{login_hint(config)}` makes it") from error
    if not secret:
        raise ConfigError(f"{secret_file(config)} is empty; `{login_hint(config)}` fills it")
    return secret


def remote_client(config: Config, url: str) -> Client:
    """Return a client of the cluster at an address. Raises ConfigError."""
    settings = config.web
    user, secret = (None, None) if settings.password_file is None else (settings.user, read_secret(config))
    return connect(url, user=user, password=secret, ca=settings.ca, connect_timeout_s=CONNECT_S)


def local_client(
    config: Config, *, user: str | None = None, password: str | None = None, client_id: str | None = None
) -> Client:
    """Return a client of the cluster whose data directory is on this machine.

    It asks the coordinator for a connection point at each attempt, since their ports change.
    Raises: KittiwakeError if the cluster does not run; ConfigError if it has users and the page has no secret.
    """
    read_run_file(config)
    if user is None and password is None and config.users_file.exists():
        user, password = config.web.user, read_secret(config)

    def connector_to(address: str | None) -> Connector:
        async def connector(factory: Callable[[], asyncio.Protocol]) -> asyncio.Transport:
            host, port = parse_address(address or await _any_address(config))
            host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
            context = _tls_context(config)
            if password is not None and context is None and not is_loopback(host):
                raise ConnectionRefusedError(f"the secret of {user} would go to {host} in clear")
            try:
                transport, _ = await asyncio.get_running_loop().create_connection(factory, host, port, ssl=context)
            except ssl.SSLError as error:
                raise refused(error, f"{host}:{port}") from error
            return transport

        return connector

    return Client(
        [connector_to(None)],
        user=user,
        password=password,
        client_id=client_id or f"{'/' if password else ''}web-{random.getrandbits(32):08x}",
        resolve=connector_to,
        connect_timeout_s=CONNECT_S,
    )


async def _any_address(config: Config) -> str:
    try:
        members = (await read_status(config))["members"]
    except KittiwakeError as error:
        raise ConnectionRefusedError(str(error)) from error
    addresses: list[str] = [member["client_address"] for member in members if member.get("client_address")]
    if not addresses:
        raise ConnectionRefusedError("no connection point is up")
    return random.choice(addresses)


def _tls_context(config: Config) -> ssl.SSLContext | None:
    """Return what trusts `web.ca`, or else exactly the cluster's own certificate, under whichever name."""
    files = config.client_port.tls
    if files is None:
        return None
    if config.web.ca is not None:
        context = ssl.create_default_context(cafile=config.web.ca)
    else:
        chain = Path(files.certificate).read_text(encoding="ascii", errors="ignore")
        context = ssl.create_default_context(cadata=chain.partition(ssl.PEM_FOOTER)[0] + ssl.PEM_FOOTER)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.check_hostname = False
    context.set_alpn_protocols([ALPN])
    return context
