"""The client that a program holds: `connect`, its arguments, what it tells of itself, and its end.

What it does for publishers is in `publisher.py`, for subscribers in `subscriber.py`, and `connection.py` keeps it
connected. All of this is the asyncio side: transports, tasks, timers and futures. What they mean is decided in
`protocol.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import secrets
from collections.abc import Callable, Generator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Literal

from cluster.client.address import (
    DEFAULT_URL,
    TLS_SCHEME,
    Connector,
    address_connector,
    has_tls,
    parse_url,
    plain_ways,
    tls_ways,
    whole_url,
)
from cluster.client.attributes import AttributePacker, Limits
from cluster.client.channel import Channel
from cluster.client.connection import Callbacks, ClientConnection
from cluster.client.credentials import (
    PASSWORD_VARIABLE,
    Credentials,
    Password,
    drawn_client_id,
    from_environment,
)
from cluster.client.definer import DefiningClient
from cluster.client.notices import Notices
from cluster.client.protocol import ClientProtocol, Durable, publication_limits
from cluster.client.publisher import PublishingClient
from cluster.client.subscriber import SubscribingClient
from cluster.client.tls import FilePath, Tls
from cluster.duration import Duration, seconds_of
from cluster.errors import ConfigError, ConnectionLostError
from cluster.wire.frames import Welcome

Leftover = Literal["keep", "close"]
"""Whether a durable session keeps subscriptions that an earlier program has left and this one does not open."""
FLUSH_TIMEOUT_S = 0.25
"""What `close` has written gets at least this long to leave the machine."""


def connect(
    url: str = DEFAULT_URL,
    *,
    user: str | None = None,
    password: Password | None = None,
    ca: FilePath | None = None,
    certificate: tuple[FilePath, FilePath] | None = None,
    server_name: str | None = None,
    client_id: str | None = None,
    receive_window: int = 4096,
    reconnect: bool = True,
    connect_timeout_s: Duration = 10.0,
    backoff_s: tuple[float, float] = (0.05, 5.0),
    durable: bool = False,
    expires: Duration | None = None,
    max_deliver: int | None = None,
    manual_ack: bool = False,
    held: Leftover = "keep",
    connector: Connector | None = None,
    rng: random.Random | None = None,
    instance: int | None = None,
    first_sequence: int = 1,
) -> Client:
    """Return a client of the cluster at `url`, for `async with connect(...) as client:` or `await connect(...)`.

    url:         kittiwake://host:port[,host:port...], or without the scheme; the hosts are tried in turn. With
                 kittiwakes:// they are reached by TLS, and each has to show its certificate.
    user, password: as `Client` takes them. What is not given is taken from KITTIWAKE_USER and KITTIWAKE_PASSWORD, if
                 there is no certificate.
    ca:          a PEM file with the authorities whose certificates are trusted; None for those that the system trusts.
    certificate: (certificate, key): PEM files that say who the client is. They are read again when they change.
    server_name: the name for which every certificate must be valid. None: a host in the url must have a certificate for
                 its own name; an IP address, and what the broker names, one for the first name in the url, if any.
    connector:   opens the transport in place of TCP to the url's hosts.
    The other arguments are those of `Client`.
    Raises:      ConfigError at once for a bad argument, and for a password that would leave this machine without TLS;
                 from the `await` what `Client` says.
    """
    url = whole_url(url)
    hosts = parse_url(url)
    secret = "the password" if password else f"the password in {PASSWORD_VARIABLE}"
    if certificate is None:
        user, password = from_environment(user, password)
    given = {"ca": ca, "certificate": certificate, "server_name": server_name}
    unused = [name for name, value in given.items() if value is not None]
    if connector is not None:
        if has_tls(url) or unused:
            raise ConfigError(f"a connector brings its own TLS: give it no {TLS_SCHEME}, {', '.join(given)}")
        connectors, resolve = [connector], lambda _: connector
    elif has_tls(url):
        connectors, resolve = tls_ways(hosts, Tls(ca, certificate), server_name)
    elif unused:
        raise ConfigError(f"{unused[0]} is for TLS, and {url} is without: its address would begin with {TLS_SCHEME}")
    else:
        connectors, resolve = plain_ways(hosts, secret=secret if password else "")
    if client_id is None and certificate is not None and not durable:
        client_id = drawn_client_id(user or "", known_later=True)
    return Client(
        connectors,
        url=url,
        user=user,
        password=password,
        client_id=client_id,
        receive_window=receive_window,
        reconnect=reconnect,
        connect_timeout_s=connect_timeout_s,
        backoff_s=backoff_s,
        durable=durable,
        expires=expires,
        max_deliver=max_deliver,
        manual_ack=manual_ack,
        held=held,
        rng=rng,
        resolve=resolve,
        instance=instance,
        first_sequence=first_sequence,
    )


class Client(PublishingClient, SubscribingClient, DefiningClient):
    """One publisher and subscriber. `await` or `async with` connects it; use it in that same event loop.

    connectors:        tried in turn, from one attempt to the next.
    user, password:    who logs in, and its secret, password or token. password may be a function, also an asynchronous
                       one: it is called for each connection, and one that is not asynchronous runs in a thread.
    client_id:         1 to 128 printable bytes, the publisher's name that subscribers see; drawn at random if None. A
                       user has the ids `USER` and `USER/...`; "/..." gets the name of whoever logs in. The newest
                       connection of an id wins, the older client ends with the code `taken_over`.
    receive_window:    notifications that may lie here unread; of a stream that nobody reads four times as many.
    reconnect:         renew a connection that was lost. When False, losing it ends the client.
    connect_timeout_s: how long to keep trying for the first connection.
    backoff_s:         (first, largest) delay between attempts.
    durable:           the session outlives the connection, the program, and a crash of the broker: its subscriptions
                       and what they match are kept for this client_id, which must be given. `held` says what is left
                       of an earlier program; `subscribe` with the same filter and policy takes it up.
    expires:           a durable session ends when nobody has been connected to it for so long: seconds, "1h", a
                       timedelta; None is the broker's choice for a new session (3600), and no change for one that is
                       there. The time begins anew when the session moves to another connection point.
    max_deliver:       a notification that was delivered so often and never acknowledged goes to the broker's dead
                       letters; None as for `expires` (20).
    manual_ack:        notifications are acknowledged by `Notification.ack` alone, and not by going on to the next.
    held:              "close" ends the subscriptions of a durable session that an earlier program has left and this one
                       does not open: HELD_S (5 s) after it has opened the last one of its own. `close_held` does so at
                       once. With "keep" they stay, and the cluster keeps what they match, until somebody opens them.
    rng:               the source of the jitter.
    url:               what messages call the other side.
    resolve:           opens the transport to an address (`host:port`) that the broker names when the client is to move.
    instance, first_sequence: for a publisher that goes on with the work of a process that has died. The cluster takes
                       each (client_id, instance, sequence) once. So who keeps these three (`instance` and
                       `acknowledged` tell them) and publishes again, in the same order, everything from
                       `first_sequence` on, the first that may not be acknowledged, doubles nothing and loses nothing.
                       Without them a new instance is drawn, and what the dead process sent may come once more.
                       One process at a time: two of one instance take the connection from each other, again and again.
    Raises: ConfigError for a bad argument; from the `await` ConnectionLostError when there is no connection
            in time (code `unreachable`), or the broker refuses this client (with its code).
    """

    def __init__(
        self,
        connectors: Sequence[Connector],
        *,
        user: str | None = None,
        password: Password | None = None,
        client_id: str | None = None,
        receive_window: int = 4096,
        reconnect: bool = True,
        connect_timeout_s: Duration = 10.0,
        backoff_s: tuple[float, float] = (0.05, 5.0),
        durable: bool = False,
        expires: Duration | None = None,
        max_deliver: int | None = None,
        manual_ack: bool = False,
        held: Leftover = "keep",
        rng: random.Random | None = None,
        url: str = "the cluster",
        resolve: Callable[[str], Connector] = address_connector,
        instance: int | None = None,
        first_sequence: int = 1,
    ) -> None:
        expires = None if expires is None else math.ceil(_seconds(expires, "expires"))
        connect_timeout_s = _seconds(connect_timeout_s, "connect_timeout_s")
        for name, value in (("expires", expires), ("max_deliver", max_deliver)):
            if value is not None and not 1 <= value < 2**31:
                raise ConfigError(f"{name} is {value}, it must be from 1 to 2**31 - 1")
        if durable and client_id is None:
            raise ConfigError("a durable session needs a client_id, by which it is found again")
        if not durable and (expires is not None or max_deliver is not None or manual_ack):
            raise ConfigError("expires, max_deliver and manual_ack are for durable sessions; durable is False")
        if held not in ("keep", "close"):
            raise ConfigError(f"held is {held!r}, it must be 'keep' or 'close'")
        if not durable and held == "close":
            raise ConfigError("held is for durable sessions; durable is False")
        credentials = Credentials(user, password)
        if client_id is None:
            client_id = drawn_client_id(credentials.user, known_later=credentials.has_password)
        if not client_id.isprintable() or not 1 <= len(client_id.encode(errors="replace")) <= 128:
            raise ConfigError(f"client_id is {client_id!r}, it must be 1 to 128 printable bytes")
        if not 1 <= receive_window < 2**31:
            raise ConfigError(f"receive_window is {receive_window}, it must be from 1 to 2**31 - 1")
        if not 0 <= backoff_s[0] <= backoff_s[1]:
            raise ConfigError(f"backoff_s is {backoff_s}, it must be a smaller and a larger delay")
        if instance is not None and not 0 <= instance < 1 << 64:
            raise ConfigError(f"instance is {instance}, it must be from 0 to 2**64 - 1")
        if not 1 <= first_sequence < 1 << 62:
            raise ConfigError(f"first_sequence is {first_sequence}, it must be from 1 to 2**62 - 1")
        if not connectors:
            raise ConfigError("connectors is empty, there is no way to the cluster")
        if instance is None:
            instance = secrets.randbits(63)
        session = Durable(expires or 0, max_deliver or 0, manual_ack) if durable else None
        protocol = ClientProtocol(
            client_id, instance, receive_window, first_sequence, session, renews_password=credentials.renews
        )
        super().__init__(Channel(protocol), Notices(protocol), closes_held=held == "close")
        self._publishing = protocol.publishing
        self._packer = AttributePacker()
        self._url = url
        self._connect_timeout_s = connect_timeout_s
        self._connection = ClientConnection(
            self._channel,
            self._notices,
            Callbacks(self._opened, self._arrived, self._answered, self._end_streams),
            connectors,
            resolve,
            credentials,
            reconnect=reconnect,
            backoff_s=backoff_s,
            rng=rng if rng is not None else random.Random(),
        )

    # What it is --------------------------------------------------------------------------------------------------

    @property
    def client_id(self) -> str:
        """The name that subscribers see as the publisher."""
        return self._protocol.client_id

    @property
    def url(self) -> str:
        """Where to connect the next time, in another program too.

        The addresses that the broker has named last come first (where this client was sent, or its durable session had
        moved), then those that `connect` was given, then those named earlier.
        """
        return self._connection.url(self._url)

    @property
    def instance(self) -> int:
        """The number that tells this run of the publisher from others of the same client_id."""
        return self._protocol.instance

    @property
    def acknowledged(self) -> int:
        """The number up to which every publication has its answer; the first one has number `first_sequence`.

        Of what was published with "none" the broker says so up to 50 ms later.
        """
        return self._publishing.acknowledged

    @property
    def connected(self) -> bool:
        """Whether there is a connection at this moment."""
        return self._protocol.state == "open"

    @property
    def closed(self) -> bool:
        """Whether the client has ended, on purpose or not."""
        return self._channel.failure is not None

    @property
    def reconnections(self) -> int:
        """How many times the connection was renewed."""
        return max(0, self._connection.count - 1)

    @property
    def durable(self) -> bool:
        """Whether the session outlives the connection."""
        return self._protocol.durable is not None

    @property
    def sessions_lost(self) -> int:
        """How many durable sessions of this client had ended before it came back, mostly as it was away for longer than
        `expires`. Each was begun anew: its subscriptions were restored, and the notifications that waited were lost."""
        return max(0, self._protocol.sessions - 1)

    @property
    def resumed(self) -> bool:
        """Whether the broker already had the durable session when the present connection, or the last one, began."""
        welcome = self._protocol.welcome
        return welcome is not None and welcome.resumed

    @property
    def held(self) -> Mapping[int, str]:
        """Subscriptions of the durable session that an earlier program has opened and this one has not taken up: id ->
        filter. What they match waits on the cluster's disk: take them up, or close them with `close_held`."""
        return {number: filter for number, (filter, _) in self._protocol.left_behind.items()}

    @property
    def limits(self) -> Limits:
        """What a publication may be, as the present connection's broker said, or the last one's."""
        return self._packer.limits

    @property
    def unacknowledged(self) -> int:
        """Publications that have a number and no answer yet, of whatever level."""
        return self._publishing.unacknowledged

    @property
    def rejected(self) -> int:
        """Publications that the cluster refused; those with `ack="none"` are counted here alone."""
        return self._publishing.rejected_count

    @property
    def not_kept(self) -> int:
        """Publications with `valid_for` that the cluster delivered, but had no room to keep."""
        return self._publishing.not_kept_count

    @property
    def dropped(self) -> Mapping[str, int]:
        """Notifications that were dropped as this client did not keep up, by reason. A live view.

        Those that the broker dropped count once, however many subscriptions they match; those that this client did, as
        nobody reads their stream, once for each such stream.
        """
        return MappingProxyType(self._protocol.delivery.dropped)

    @property
    def disconnections(self) -> Mapping[str, int]:
        """How often the broker ended the connection on purpose, by the code of its Bye. A live view.

        "slow" is for a client that did not keep up: a subscription with policy "disconnect" whose queue was full, one
        with "block" that took nothing for long, or a socket that was not read.
        """
        return MappingProxyType(self._protocol.byes)

    def __repr__(self) -> str:
        state = "closed" if self.closed else self._protocol.state
        return f"Client({self._url!r}, client_id={self.client_id!r}, {state})"

    # The end -----------------------------------------------------------------------------------------------------

    async def close(self, timeout_s: Duration = 5.0, *, end_session: bool = False) -> None:
        """Leave: send what was published, wait for the acknowledgements asked for, say goodbye.

        end_session: a durable session ends, with its subscriptions and all it is owed. Without a connection at this
                     moment it stays until it expires. A session that is not durable always ends.
        timeout_s: how long to wait for these; what is not acknowledged then ends with ConnectionLostError.
        Streams end after what they have queued. Closing again waits for the same end. Cancelled, it leaves at once.
        """
        connection, channel = self._connection, self._channel
        error = ConnectionLostError("the client is closed", reason_code="closed")
        if connection.supervisor is None:
            connection.stop(error)
            return
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds_of(timeout_s, "timeout_s")
        link = channel.link
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    await channel.drain()
        finally:
            link = channel.link or link
            connection.stop(error, goodbye=True, end_session=end_session)
        if link is not None:
            try:
                async with asyncio.timeout_at(max(deadline, loop.time() + FLUSH_TIMEOUT_S)):
                    await asyncio.shield(link.gone)
            except TimeoutError:
                link.abort()
        await asyncio.wait([connection.supervisor])

    def __await__(self) -> Generator[Any, Any, Client]:
        return self._start().__await__()

    async def __aenter__(self) -> Client:
        return await self._start()

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    def _opened(self, welcome: Welcome) -> None:
        self._packer.limits = publication_limits(welcome)
        super()._opened(welcome)

    async def _start(self) -> Client:
        """Connect, once."""
        connection = self._connection
        if connection.supervisor is None and not self.closed:
            first, supervisor = connection.start()
            timeout_s = self._connect_timeout_s
            try:
                async with asyncio.timeout(timeout_s):
                    await asyncio.shield(first)
            except TimeoutError:
                reason = f"no connection to {self._url} within {timeout_s:g} s: {connection.trouble}"
                failure = ConnectionLostError(reason, reason_code="unreachable")
                failure.__cause__ = connection.password_error
                connection.stop(failure)
            except BaseException:
                connection.stop(ConnectionLostError("the client is closed", reason_code="closed"))
                raise
            if self._channel.failure is not None:
                await asyncio.wait([supervisor])
        elif connection.first is not None:
            await asyncio.shield(connection.first)
        if self._channel.failure is not None:
            raise self._channel.closed_error()
        return self


def _seconds(duration: Duration, name: str) -> float:
    try:
        seconds = seconds_of(duration, name)
        if math.isfinite(seconds):
            return seconds
        raise ValueError(f"{name} is {duration}, it must be a number of seconds")
    except (TypeError, ValueError) as error:
        raise ConfigError(str(error)) from error
