"""The asyncio client: `connect`, and the properties and lifecycle of `Client`.

`Client` inherits its methods from `publisher.py`, `source.py`, `subscriber.py` and `definer.py`.
`connection.py` keeps it connected.
"""

import asyncio
import functools
import math
import os
import random
import secrets
import weakref
from collections.abc import Callable, Generator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Literal

from cluster.client.abandonment import close_abandoned, weakly
from cluster.client.address import (
    DEFAULT_URL,
    OMITTED_URL,
    TLS_SCHEME,
    URL_VARIABLE,
    Connector,
    Ways,
    address_connector,
    has_tls,
    parse_url,
    plain_ways,
    tls_ways,
    whole_url,
)
from cluster.client.channel import Channel, closed
from cluster.client.connection import CLOSE_TIMEOUT_S, Bursting, Callbacks, ClientConnection
from cluster.client.core.attributes import AttributePacker, Limits
from cluster.client.core.protocol import ClientProtocol, Durable, publication_limits
from cluster.client.credentials import (
    PASSWORD_VARIABLE,
    Credentials,
    Password,
    drawn_client_id,
    from_environment,
)
from cluster.client.definer import DefiningClient
from cluster.client.events import ConnectionEvent, ConnectionEvents
from cluster.client.notices import Notices
from cluster.client.source import AdvertisingClient, ClientSources
from cluster.client.subscriber import SubscribingClient
from cluster.client.tls import FilePath, Tls
from cluster.errors import ConfigError
from cluster.helpers.duration import Duration, seconds_of
from cluster.helpers.log_once import warn_once
from cluster.wire.frames import Welcome

Leftover = Literal["keep", "close"]
"""Whether to keep or close the durable subscriptions that an earlier program opened and this one does not."""


def connect(
    url: str = OMITTED_URL,
    *,
    user: str | None = None,
    password: Password | None = None,
    ca: FilePath | None = None,
    certificate: tuple[FilePath, FilePath] | None = None,
    server_name: str | None = None,
    client_id: str | None = None,
    receive_window: int = 4096,
    reconnect: bool | Literal["migrate"] = True,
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
    burst: bool | None = None,
    flatten_lists: bool = False,
    wait: bool = True,
    on_connection: Callable[[ConnectionEvent], object] | None = None,
    offline_buffer: int = 0,
) -> Client:
    """Create a client for the cluster at `url`, for use as `async with connect(...) as client` or `await connect(...)`.

    The client reconnects automatically, restores its subscriptions, and retransmits unacknowledged publications.

    Args:
        url: `kittiwake://host:port[,host:port...]`, or `kittiwakes://...` for TLS. The hosts are tried in turn, and the
            scheme may be omitted. Without this argument, the environment variable KITTIWAKE_URL applies if it is set.
        user: The user name. Without `certificate`, the user name defaults to the environment variable KITTIWAKE_USER.
        password: A secret, password or token, or a function that returns one for each connection. A synchronous
            function runs in a thread. Without `certificate`, the password defaults to the environment variable
            KITTIWAKE_PASSWORD.
        ca: A PEM file with the CA certificates to trust. None uses the system's trust store.
        certificate: The client's (certificate, key) PEM files, which are reloaded when they change.
        server_name: The name that every server certificate must be valid for. By default, a host name in the URL is
            checked against itself. IP addresses and redirects are checked against the URL's first host name, if any.
        client_id: The publisher name that subscribers see: 1 to 128 printable bytes, random by default. A user may use
            the ids `USER` and `USER/...`, and a leading "/" is prefixed with the user name. If another client connects
            with the same id, this client ends with the code `taken_over`.
        receive_window: Maximum unread notifications buffered in the client. An abandoned stream may buffer four times
            as many.
        reconnect: Whether to reconnect after losing the connection. If False, a lost connection ends the client.
            "migrate" is like False, but the client still moves off a connection point that is being removed, which
            loses nothing.
        connect_timeout_s: How long to keep trying to establish the first connection. `math.inf` sets no limit.
        backoff_s: The initial and the maximum delay between connection attempts. For 15 s after a connection is lost,
            the delay does not grow beyond 0.5 s.
        durable: Whether the broker keeps the subscriptions and their notifications across disconnects, program restarts
            and broker crashes. Requires `client_id`. `Client.held` lists an earlier program's subscriptions, and
            `subscribe` with the same filter and policy resumes one.
        expires: How long a disconnected durable session is kept: seconds, a string such as "1h", or a timedelta. None
            keeps an existing session's value, or uses the broker's default (30 days). The timer starts again when the
            session's connection point restarts.
        max_deliver: Unacknowledged deliveries after which a notification goes to the broker's dead-letter file. None
            keeps an existing session's value, or uses the broker's default (20).
        manual_ack: If True, only `Notification.ack` acknowledges a notification. Otherwise, requesting the next one
            does.
        held: What to do with an earlier program's durable subscriptions that this program does not reopen. "keep" lets
            them collect notifications. "close" closes them 5 s after this program's last `subscribe`; see also
            `Client.close_held`.
        connector: A function that opens the transport, instead of TCP to the URL's hosts.
        rng: The random number generator for the backoff jitter.
        instance: With `first_sequence`, resumes the numbering of a publisher that crashed. The cluster accepts each
            (client_id, instance, sequence) once, so a program that saves `Client.instance` and `Client.acknowledged`
            can republish the rest, in the same order, without loss or duplicates. Only one process may use an instance
            at a time, because two such processes keep taking over each other's connection.
        first_sequence: The sequence number of the first publication.
        flatten_lists: Whether `publish` accepts lists, and names their elements as in an MQTT payload, such as
            `power.0`. Otherwise, a list raises RejectedError.
        burst: Whether an overloaded cluster may send this client to a partner cluster; see `Client.partner`. Use True
            only if the client never publishes. None allows it if the user's role cannot publish. A durable client
            always stays.
        wait: With False, return at once and connect in the background, without `connect_timeout_s`. Until then, calls
            wait as they do during an outage.
        on_connection: A function or coroutine function that is called with each `ConnectionEvent`.
        offline_buffer: How many publications with `ack="none"`, up to 64 MiB, the client buffers while it has no
            connection. Beyond that, `publish` waits for the connection.

    Raises:
        ConfigError: An argument is invalid, or the password would be sent to another machine without TLS.
        ConnectionLostError: When awaited, if there is no connection in time (code `unreachable`) or the broker refuses
            the client.
    """
    if is_omitted := url is OMITTED_URL:
        url = os.environ.get(URL_VARIABLE) or DEFAULT_URL
    url = whole_url(url)
    hosts = parse_url(url)  # this refuses a URL with a password
    if is_omitted and connector is None and hosts != parse_url(DEFAULT_URL):
        # A warning, because a script without a logging setup must also show that it may be publishing to production.
        warn_once(f"connecting to {url}, which {URL_VARIABLE} names")
    # This names the password in the error that refuses to send it without TLS. It is chosen before the environment is
    # read, so that the error can say where the password came from.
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

    def partner_ways(partner: str) -> Ways:
        if has_tls(partner):
            return tls_ways(parse_url(partner), Tls(ca, certificate), None)
        if has_tls(url):
            raise ConfigError(f"this client uses TLS, and {partner} is without")
        return plain_ways(parse_url(partner), secret=secret if password else "")

    stays = burst is False or durable or connector is not None
    # The certificate identifies the user only at the broker, which must therefore add the user name to the id.
    if client_id is None and certificate is not None and not durable:
        client_id = drawn_client_id(user or "", known_later=True)
    client = Client(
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
        flatten_lists=flatten_lists,
        held=held,
        rng=rng,
        resolve=resolve,
        instance=instance,
        first_sequence=first_sequence,
        bursting=None if stays else Bursting(bool(burst), partner_ways),
        wait=wait,
        on_connection=on_connection,
        offline_buffer=offline_buffer,
    )
    client._channel.client = weakref.ref(client)
    return client


class Client(AdvertisingClient, SubscribingClient, DefiningClient):
    """An asyncio client that publishes and subscribes. Create one with `connect`.

    `await client` or `async with client` connects the client. Use a client only in the event loop in which the client
    connected. `connect` describes the remaining arguments and the exceptions.

    Args:
        connectors: Functions that open a transport, which connection attempts use in turn.
        url: The name of the cluster in error messages.
        resolve: Returns a connector for a `host:port` to which the broker redirects the client.
        bursting: How to reach a partner cluster, or None if the client must stay at this cluster.
    """

    def __init__(
        self,
        connectors: Sequence[Connector],
        *,
        user: str | None = None,
        password: Password | None = None,
        client_id: str | None = None,
        receive_window: int = 4096,
        reconnect: bool | Literal["migrate"] = True,
        connect_timeout_s: Duration = 10.0,
        backoff_s: tuple[float, float] = (0.05, 5.0),
        durable: bool = False,
        expires: Duration | None = None,
        max_deliver: int | None = None,
        manual_ack: bool = False,
        flatten_lists: bool = False,
        held: Leftover = "keep",
        rng: random.Random | None = None,
        url: str = "the cluster",
        resolve: Callable[[str], Connector] = address_connector,
        instance: int | None = None,
        first_sequence: int = 1,
        bursting: Bursting | None = None,
        wait: bool = True,
        on_connection: Callable[[ConnectionEvent], object] | None = None,
        offline_buffer: int = 0,
    ) -> None:
        expires = None if expires is None else math.ceil(checked_seconds(expires, "expires"))
        connect_timeout_s = checked_seconds(connect_timeout_s, "connect_timeout_s", may_be_infinite=True)
        if not isinstance(offline_buffer, int) or offline_buffer < 0:
            raise ConfigError(f"offline_buffer is {offline_buffer!r}, it must be a number of publications")
        if not (on_connection is None or callable(on_connection)):
            raise ConfigError(f"on_connection is {on_connection!r}, it must be a function")
        for name, value in (("expires", expires), ("max_deliver", max_deliver)):
            if value is not None and not 1 <= value < 2**31:
                raise ConfigError(f"{name} is {value}, it must be from 1 to 2**31 - 1")
        if durable and client_id is None:
            advice = "for a worker group, pass durable=True to subscribe instead"
            raise ConfigError(f"a durable session needs a client_id, by which it is found again; {advice}")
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
            raise ConfigError("connectors is empty; at least one is required")
        is_new = instance is None
        if instance is None:
            instance = secrets.randbits(63)
        session = Durable(expires or 0, max_deliver or 0, manual_ack) if durable else None
        protocol = ClientProtocol(
            client_id, instance, receive_window, first_sequence, session, renews_password=credentials.renews
        )
        protocol.inherits_drops = not is_new
        protocol.is_last_connection = is_new
        super().__init__(Channel(protocol), Notices(protocol), closes_held=held == "close")
        self._publishing = protocol.publishing
        self._packer = AttributePacker(flatten_lists=flatten_lists)
        self._sources = ClientSources(self._channel)
        self._url = url
        self._waits = wait
        self._publishing.offline_buffer = offline_buffer
        self._connection = ClientConnection(
            self._channel,
            self._notices,
            Callbacks(weakly(self._opened), weakly(self._arrived), weakly(self._answered), weakly(self._end_streams)),
            connectors,
            resolve,
            credentials,
            reconnect=reconnect,
            backoff_s=backoff_s,
            rng=rng if rng is not None else random.Random(),
            bursting=bursting,
        )
        self._connection.events = ConnectionEvents(on_connection)
        self._channel.start = functools.partial(self._connection.start, connect_timeout_s if wait else math.inf, url)
        self._channel.client = lambda: self  # `connect` makes this reference weak

    def __del__(self) -> None:
        if hasattr(self, "_connection") and self._channel.is_open:  # an invalid argument leaves no connection
            close_abandoned(self._channel, lambda: asyncio.create_task(self.close()))

    # Properties

    @property
    def client_id(self) -> str:
        """The client id, which subscribers see as the publisher's name."""
        return self._protocol.client_id

    @property
    def url(self) -> str:
        """The cluster URL for a future connection by any program, including addresses learned from the broker.

        The list has the broker's latest redirect addresses, then those passed to `connect`, then older redirect
        addresses.
        """
        return self._connection.url(self._url)

    @property
    def partner(self) -> str | None:
        """The URL of the partner cluster that serves this client because its own is overloaded, or None."""
        return self._connection.partner if self.connected else None

    @property
    def instance(self) -> int:
        """The number that distinguishes this run of the publisher from others with the same client id."""
        self._protocol.is_last_connection = False  # the program may save the number, and resume the instance
        return self._protocol.instance

    @property
    def acknowledged(self) -> int:
        """The sequence number up to which all publications are acknowledged or rejected.

        With `ack="none"`, the acknowledged sequence number can lag by up to 50 ms.
        """
        return self._publishing.acknowledged

    @property
    def connected(self) -> bool:
        """Whether the client is currently connected."""
        return self._protocol.state == "open"

    @property
    def closed(self) -> bool:
        """Whether the client has ended permanently, through `close` or an error."""
        return self._channel.failure is not None

    @property
    def stopped(self) -> bool:
        """Whether `stop` has been called."""
        return self._channel.stopped

    @property
    def reconnections(self) -> int:
        """The number of times that the client has reconnected."""
        return max(0, self._connection.count - 1)

    @property
    def durable(self) -> bool:
        """Whether the client uses a durable session."""
        return self._protocol.durable is not None

    @property
    def sessions_lost(self) -> int:
        """How often the client reconnected and found that its durable session had ended, usually by expiry.

        Each time, the subscriptions were restored in a new session and the queued notifications were lost.
        A session that was restored from a backup also counts, but keeps the queue that the backup has.
        """
        return max(0, self._protocol.sessions - 1)

    @property
    def resumed(self) -> bool:
        """Whether the latest connection resumed an existing durable session."""
        welcome = self._protocol.welcome
        return welcome is not None and welcome.resumed

    @property
    def held(self) -> Mapping[int, str]:
        """The filters, by id, of durable subscriptions that an earlier program opened and this program has not resumed.

        A held subscription's notifications accumulate on the broker's disk until `subscribe` or `take_up` resumes the
        subscription, or `close_held` closes the subscription. One that was closed with `keep`, or by an exception
        that ended its `with` block, is held too.
        """
        return self._protocol.left_behind.filters

    @property
    def limits(self) -> Limits:
        """The size limits for a publication, as announced by the broker on the latest connection."""
        return self._packer.limits

    @property
    def unacknowledged(self) -> int:
        """The number of publications that have a sequence number and are not acknowledged yet."""
        return self._publishing.unacknowledged

    @property
    def rejected(self) -> int:
        """The number of publications that the cluster rejected. With `ack="none"`, no exception reports a rejection."""
        return self._publishing.rejected_count

    @property
    def not_kept(self) -> int:
        """The number of publications with `valid_for` that the cluster delivered but could not retain."""
        return self._publishing.not_kept_count

    @property
    def dropped(self) -> Mapping[str, int]:
        """A live view of the number of notifications dropped because this client was too slow, by reason.

        A notification dropped by the broker counts once. One dropped by the client counts once per unread stream.
        "damaged" counts the gaps, of unknown size, that damaged files may have left in the durable session.
        """
        return MappingProxyType(self._protocol.delivery.dropped)

    @property
    def disconnections(self) -> Mapping[str, int]:
        """A live view of how often the broker has closed the connection, by reason code.

        The code "slow" means that a "disconnect" subscription's queue was full, a "block" subscription stalled for too
        long, or the client stopped reading its socket.
        """
        return MappingProxyType(self._protocol.byes)

    def __repr__(self) -> str:
        state = "closed" if self.closed else self._protocol.state
        return f"Client({self._url!r}, client_id={self.client_id!r}, {state})"

    # Lifecycle

    def stop(self) -> None:
        """End all loops over this client's streams gracefully. Safe in a signal handler and in any thread.

        Each loop finishes its current notification, acknowledges it as usual, and ends. Durable subscriptions keep the
        other notifications for the next run, also when the program then leaves `async with subscription`. The call
        returns at once, and the client can publish and acknowledge until `close`. A client that has never connected,
        or stays disconnected for 5 s, is closed.
        """
        self._channel.stopped = True
        self._channel.call_threadsafe(self._wake_stopped)

    def _wake_stopped(self) -> None:
        for stream in list(self._streams.values()):
            stream._wake()
        self._sources._check_soon()
        self._close_in_outage(0)

    def _close_in_outage(self, away_s: int) -> None:
        """Check once a second whether an outage holds up the stop, as when a handler waits in `publish`."""
        away_s = 0 if self.connected else away_s + 1
        if not self._channel.is_open:
            return  # `close` has its own timeout
        if away_s > CLOSE_TIMEOUT_S or not self._connection.count:
            self._connection.stop(closed())
        else:
            asyncio.get_running_loop().call_later(1, weakly(self._close_in_outage), away_s)

    async def close(self, timeout_s: Duration = 5.0, *, end_session: bool = False) -> None:
        """Send pending publications, wait for their acknowledgements, and disconnect.

        Streams end after yielding their queued notifications. A second call to `close` is safe, and cancelling the call
        disconnects immediately. To end a durable session's loops without repeats, call `stop` first.

        Args:
            timeout_s: How long to wait. Publish calls that are still unacknowledged then raise ConnectionLostError,
                and a warning gives the number of unconfirmed publications with `ack="none"`.
            end_session: Whether to also delete the durable session with its subscriptions and notifications. If the
                client is disconnected at that moment, the session remains until it expires.
        """
        self._close_drained()
        await self._connection.close(seconds_of(timeout_s, "timeout_s"), end_session=end_session)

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
        """Start connecting unless already started, and wait for the first connection unless `wait` is False."""
        connection = self._connection
        is_first = connection.supervisor is None
        self._channel.check_loop()
        try:
            if self._waits:
                await self._logged_in()
        except BaseException:
            if is_first and not self.closed:
                connection.stop(closed())
            elif is_first and connection.supervisor is not None:
                await asyncio.wait([connection.supervisor])
            raise
        return self


def checked_seconds(duration: Duration, name: str, *, may_be_infinite: bool = False) -> float:
    """Convert an argument of `connect` to seconds. Raises ConfigError."""
    try:
        seconds = seconds_of(duration, name)
        if math.isfinite(seconds) or (may_be_infinite and seconds > 0):
            return seconds
        raise ValueError(f"{name} is {duration}, it must be a number of seconds")
    except TypeError:
        raise ConfigError(f"{name} is {duration!r}, it must be a duration") from None
    except ValueError as error:
        raise ConfigError(str(error)) from error
