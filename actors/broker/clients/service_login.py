"""Connects the web, sink and uplink clients to their own cluster, with the right credentials and TLS settings."""

import asyncio
import contextlib
import random
import socket
import ssl
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from actors.broker.clients.admin_client import is_stopped, read_status, run_file_of
from actors.broker.listener.der import blocks_in, hosts_of
from actors.broker.startup.addresses import member_addresses
from actors.broker.startup.run_files import RUN_FILE, read_run_file
from actors.broker.storage.shared_store import cached_document
from actors.broker.storage.stored_users import WEB_SECRET, users_reader
from cluster.client import Client, Connector, connect
from cluster.client.address import parse_address
from cluster.client.credentials import Password
from cluster.client.tls import TlsError, refused
from cluster.config import Config, TlsFiles
from cluster.errors import ConfigError, KittiwakeError
from cluster.helpers.files import Stamp, exists, stamp_of
from cluster.helpers.loopback import is_loopback
from cluster.helpers.text_files import read_text
from cluster.helpers.tls import client_context
from cluster.users.names import INTERNAL_USER
from cluster.users.secrets import internal_secret
from cluster.wire.codec import ALPN
from cluster.wire.proxy_header import NO_ADDRESS, is_listed

CONNECT_S = 5.0
ADDRESSES_FRESH_S = 2.0
"""How long the addresses of the connection points are used without asking the coordinator again."""
STATUS_WAIT_S = 1.0
"""How long a client waits for the coordinator, if it can use the last known addresses instead."""


@dataclass(slots=True)
class _KnownAddresses:
    run: Stamp  # of the run file, because another run of the cluster has other ports
    addresses: list[str]
    asked_s: float


_known_addresses: dict[Path, _KnownAddresses] = {}
"""The addresses of each cluster's connection points, by data directory."""
_known_certificates: dict[str, list[bytes]] = {}
"""The cluster's recent TLS certificates by file path, newest first. Global, because clients are short-lived."""


def secret_file(config: Config) -> Path:
    given = config.web.password_file
    return config.directory / WEB_SECRET if given is None else Path(given)


def _is_secret_in_store(config: Config) -> bool:
    return config.store.url is not None and config.web.password_file is None


def login_hint(config: Config) -> str:
    command = f"kittiwake user add {config.web.user} --role subscriber"
    return command if _is_secret_in_store(config) else f"{command} > {secret_file(config)}"


def has_users(config: Config) -> bool:
    return users_reader(config, cached_document).exists


def has_secret(config: Config) -> bool:
    if _is_secret_in_store(config):
        return cached_document(config, WEB_SECRET) is not None
    return exists(secret_file(config))


def read_secret(config: Config) -> str:
    """Return the secret of `web.user`. Raises ConfigError with instructions if it is missing."""
    if _is_secret_in_store(config):
        stored = cached_document(config, WEB_SECRET)
        if stored is None:
            raise ConfigError(f"the store has no secret for the web page; `{login_hint(config)}` makes it")
        return stored.decode(errors="replace")
    try:
        secret = read_text(secret_file(config)).strip()
    except OSError as error:
        raise ConfigError(f"{secret_file(config)}: {error.strerror}; `{login_hint(config)}` makes it") from error
    if not secret:
        raise ConfigError(f"{secret_file(config)} is empty; `{login_hint(config)}` fills it")
    return secret


def remote_client(config: Config, url: str) -> Client:
    """Return a client for the cluster at `url`. Raises ConfigError if the secret cannot be read."""
    settings = config.web
    user, secret = (None, None) if settings.password_file is None else (settings.user, read_secret(config))
    return connect(url, user=user, password=secret, ca=settings.ca, connect_timeout_s=CONNECT_S, burst=False)


def local_client(
    config: Config,
    *,
    user: str | None = None,
    password: Password | None = None,
    client_id: str | None = None,
    check: Callable[[], Awaitable[None]] | None = None,
    **options: Any,
) -> Client:
    """Return a client for the cluster whose data directory is on this machine, or whose store is configured.

    The coordinator is asked for the connection points, because their ports can change. `options` are further
    arguments of `Client`. `check` runs before each attempt, which fails if it raises.

    Raises:
        KittiwakeError: The cluster is not running.
        ConfigError: The cluster requires a login, and the web page has no secret.
    """
    if not config.is_detached:
        read_run_file(config)
    if user is None and password is None and has_users(config):
        user, password = config.web.user, read_secret(config)
    connector_to = partial(local_connector, config, user=None if password is None else user or "", check=check)
    return Client(
        [connector_to(None)],
        user=user,
        password=password,
        client_id=client_id or f"{'/' if password else ''}web-{random.getrandbits(32):08x}",
        resolve=connector_to,
        **{"connect_timeout_s": CONNECT_S, **options},
    )


def internal_client(config: Config, name: str, **options: Any) -> Client:
    """Like `local_client`, but log in with the cluster's own secret, by default with the client id `kittiwake/NAME`.

    With the option `user`, it logs in as that user, who is admitted only with the client id of a sink.
    """

    def secret() -> str:  # read for each connection, because it changes when the cluster restarts
        return internal_secret(bytes.fromhex(run_file_of(config).secret))

    port, client_id = config.client_port, options.pop("client_id", f"{INTERNAL_USER}/{name}")
    user = options.pop("user", INTERNAL_USER)
    if port.tls is None and not is_loopback(port.host) and not has_users(config):
        return local_client(config, client_id=client_id, **options)  # the secret would cross the network in clear
    return local_client(config, user=user, password=secret, client_id=client_id, **options)


def local_connector(
    config: Config, address: str | None, user: str | None, check: Callable[[], Awaitable[None]] | None = None
) -> Connector:
    """Return a connector to the connection point at `address`, or with None to any.

    Args:
        user: The user whose secret must not cross a network without TLS, or None if there is no such secret.
    """
    if address == config.client_port.advertise:
        address = None  # the load balancer may be unreachable from here, or have another certificate

    async def connector(factory: Callable[[], asyncio.Protocol]) -> asyncio.Transport:
        if check is not None:
            await check()
        chosen = address or random.choice(await _addresses(config))
        try:
            return await open_transport(chosen, factory)
        except OSError:
            if (known := _known_addresses.get(config.directory)) and chosen in known.addresses:
                known.addresses.remove(chosen)
            raise

    async def open_transport(chosen: str, factory: Callable[[], asyncio.Protocol]) -> asyncio.Transport:
        host, port = parse_address(chosen)
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
        if config.client_port.tls is not None:
            return await _open_tls(config, config.client_port.tls, factory, host, port)
        if user is not None and not is_loopback(host):
            raise ConnectionRefusedError(f"the secret of {user} would go to {host} in clear")
        connected = await _open_socket(config, host, port)
        transport, _ = await asyncio.get_running_loop().create_connection(factory, sock=connected)
        return transport

    return connector


async def _addresses(config: Config) -> list[str]:
    """Return the addresses of the connection points. While the coordinator is away, return the last known ones."""
    run, known = stamp_of(config.directory / RUN_FILE), _known_addresses.get(config.directory)
    last = list(known.addresses) if known and run is not None and known.run == run else []
    if known and last and time.monotonic() - known.asked_s < ADDRESSES_FRESH_S:
        return last
    try:
        async with asyncio.timeout(STATUS_WAIT_S if last else None):
            addresses = member_addresses(await read_status(config), "client_address")
    except (KittiwakeError, TimeoutError) as error:
        # Another program may have taken the ports of a cluster that has stopped, and must not get a secret.
        if not last or await asyncio.to_thread(is_stopped, config):
            raise ConnectionRefusedError(str(error) or "the cluster has stopped") from error
        addresses = last
    _known_addresses[config.directory] = _KnownAddresses(run, list(addresses), time.monotonic())
    if not addresses:
        raise ConnectionRefusedError("no connection point is up")
    return addresses


async def _open_socket(config: Config, host: str, port: int) -> socket.socket:
    """Connect to a connection point, and send a PROXY header if this end's address is in `client_port.proxies`."""
    transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, host, port)
    with contextlib.closing(transport):
        if is_listed(transport.get_extra_info("sockname")[0], config.client_port.proxies):
            transport.write(NO_ADDRESS)  # written at once, because the socket's buffer is empty
        connected: socket.socket = transport.get_extra_info("socket").dup()
    return connected


async def _open_tls(
    config: Config, files: TlsFiles, factory: Callable[[], asyncio.Protocol], host: str, port: int
) -> asyncio.Transport:
    """Open a TLS connection to the cluster.

    The server is verified against `web.ca` if that is set. Otherwise the cluster's own certificate is pinned, and the
    host name is not checked.
    """
    certificates = _own_certificates(files.certificate)
    names = []
    if config.web.ca is not None:
        context = client_context(cafile=config.web.ca)
        # We connect by IP address, which a public CA's certificate does not list, so verify its DNS name.
        names = [name.replace("*", "web") for one in certificates for name in hosts_of(one)[:1]]
    elif certificates:
        context = client_context(cadata=b"".join(certificates))
        context.check_hostname = False
    else:
        raise TlsError(f"client_port.tls: {files.certificate} cannot be read, or has no certificate in PEM form")
    context.set_alpn_protocols([ALPN])
    loop = asyncio.get_running_loop()
    for name in dict.fromkeys([*names, host]):  # another machine may have a different certificate at the same path
        connected = await _open_socket(config, host, port)
        try:
            transport, _ = await loop.create_connection(factory, sock=connected, ssl=context, server_hostname=name)
        except ssl.SSLCertVerificationError as error:
            reason = error.verify_message.rstrip(".")
        except ssl.SSLError as error:
            raise refused(error, f"{host}:{port}") from error
        else:
            return transport
    raise TlsError(
        f"the certificate of {host}:{port} is refused: {reason}; the page trusts the certificate in client_port.tls, "
        "or with web.ca one of these authorities for the same name"
    )


def _own_certificates(path: str) -> list[bytes]:
    """Return the cluster's current TLS certificate and the one that it replaced, DER-encoded.

    During a renewal, a connection point serves the previous certificate until the new files are usable.
    """
    known = _known_certificates.setdefault(path, [])
    with contextlib.suppress(OSError, ValueError, IndexError):  # the file is being replaced
        newest = blocks_in(Path(path).read_text(encoding="ascii", errors="ignore"))[0]
        if newest not in known[:1]:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=newest)  # raises if it is corrupt
            known[:] = [newest, *known[:1]]
    return known
