"""Keep a client connected across failures, redirects and migrations.

A supervisor task tries the hosts in turn, with exponential backoff and jitter (`core/backoff.py`). Everything else
happens in transport callbacks.

    redirect    another connection point stores the durable session, so the client reconnects there immediately
    migration   the connection point is being removed, so the client connects to another one and keeps the old
                connection until it has drained (`core/move.py`)
    referral    the cluster is overloaded, so a new subscriber connects to a partner cluster, and returns when that
                connection ends (`connection_point/login/referrals.py`)
    renewal     halfway through a token's remaining lifetime, the client sends a new one on the open connection
"""

import asyncio
import contextlib
import math
import random
from collections.abc import Callable, Iterable, Sequence
from typing import Literal, NamedTuple

from cluster.client.address import (
    SCHEME,
    TLS_SCHEME,
    Connector,
    Ways,
    has_tls,
    join_url,
    parse_address,
    parse_url,
    trouble_of,
)
from cluster.client.channel import Channel, closed, wrong_loop
from cluster.client.core.backoff import Backoff
from cluster.client.core.inbox import Inbox
from cluster.client.core.outcomes import Arrived, Ended, Moving, Opened, Outcome, Restored, Warned
from cluster.client.core.protocol import ClientProtocol
from cluster.client.core.publishing import Offer
from cluster.client.core.requests import Request
from cluster.client.credentials import Credentials
from cluster.client.events import ConnectionEvents
from cluster.client.link import Link
from cluster.client.notices import Notices
from cluster.client.tls import TlsError
from cluster.errors import ConfigError, ConnectionLostError
from cluster.wire.frames import MOVE_RESTARTS, Dropped, Referral, TokenRenewed, Welcome

ATTEMPT_TIMEOUT_S = 5.0
"""Timeout from opening the transport to the broker's Welcome frame, unless the connector sets `patience_s`."""
PARTNER_TIMEOUT_S = 3.0
"""The same timeout at a partner cluster, which must leave time to return and log in at home."""
PASSWORD_TIMEOUT_S = 10.0
RENEWAL_S_MIN = 0.1
"""Minimum delay between token renewals, since a password function may keep returning an almost expired token."""
NAMED_KEPT = 8
"""Maximum number of older redirect addresses that the client keeps as fallbacks."""
AVOIDED_S = 10.0
"""How long a client with several hosts skips the one that has stopped responding."""
FORMER_S = 60.0
"""How long a moving client waits for its old connection to drain, once the new one has all subscriptions."""
CLOSE_TIMEOUT_S = 5.0
FLUSH_TIMEOUT_S = 0.25
"""The minimum time that `close` allows for its last writes to be sent."""
REDIRECTS_MAX = 3
"""Maximum consecutive redirects that the client follows before it backs off."""


class Callbacks(NamedTuple):
    """The functions that a connection calls to report to its client."""

    opened: Callable[[Welcome], None]
    arrived: Callable[[Iterable[Inbox]], None]
    answered: Callable[[Request], None]
    failed: Callable[[ConnectionLostError], None]
    """Called once, when the client has ended permanently."""


class Bursting(NamedTuple):
    """Lets a client follow a referral to a partner cluster."""

    subscribes_only: bool  # whether the application has promised never to publish
    ways: Callable[[str], Ways]
    """Returns the connectors for a partner's URL. Raises ConfigError if the client must not connect there."""


_IGNORED = Callbacks(*[lambda _: None] * 4)


class ClientConnection:
    """Manages a client's successive connections. There are two at once during a migration.

    `Client` and `connect` describe the arguments `connectors`, `resolve`, `reconnect`, `backoff_s` and `rng`.
    """

    def __init__(
        self,
        channel: Channel,
        notices: Notices,
        callbacks: Callbacks,
        connectors: Sequence[Connector],
        resolve: Callable[[str], Connector],
        credentials: Credentials,
        *,
        reconnect: bool | Literal["migrate"],
        backoff_s: tuple[float, float],
        rng: random.Random,
        bursting: Bursting | None = None,
    ) -> None:
        self._bursting = bursting
        self._referred: Ended | None = None
        """The referral to a partner cluster, until the client has followed it."""
        self.partner: str | None = None
        """The URL of the partner cluster to which the client is connected or connecting."""
        self._ticket: ClientConnection | None = None
        """While a partner serves the client, an idle connection to its own cluster, which meters the partner by it."""
        self._stays_home = False  # whether the client follows no more referrals; "home" is its own cluster
        self._channel = channel
        self._protocol = channel.protocol
        if bursting is not None:
            self._offer(bursting, [])
            channel.stay_home = self._stay_home
        self._notices = notices
        self._callbacks = callbacks
        self.events = ConnectionEvents()
        self._given = self._connectors = connectors  # `learn` adds the broker's addresses to `_connectors` only
        self._resolve = resolve
        self._credentials = credentials
        self._password = ""
        """The password for the next login, cleared as soon as it is sent."""
        self.reconnect = bool(reconnect) and reconnect != "migrate"
        self._only_migrates = reconnect == "migrate"
        self._backoff = Backoff(*backoff_s, rng)
        self.count = 0
        """The number of successful logins."""
        self.first: asyncio.Future[None] | None = None
        """Resolved when the first login succeeds or the client ends."""
        self.supervisor: asyncio.Task[None] | None = None
        self._logs_first_attempts = False  # set if no timeout will report why the first connection fails
        self.trouble: str = "no attempt was made"
        """Why the last connection ended or could not be opened."""
        self.error: Exception | None = None
        """The exception raised by the last connection attempt, if any."""
        self.password_error: Exception | None = None
        """The exception raised by the last call of the password function, if any."""
        self._bye = ""
        """The code with which the broker ended the last connection, if any."""
        self._silent: tuple[Connector | None, float] = None, 0.0
        """The last host that stopped responding, and until when the client prefers its other hosts."""
        self._redirected = ""
        """The address to which the broker redirected the durable session, until the client has tried it."""
        self._addresses: list[str] = []
        """The connection points to which the broker has asked the client to migrate, until they are tried."""
        self._named: list[str] = []
        """The addresses from the broker's latest redirect or migration request."""
        self._former_named: list[str] = []
        """Addresses from earlier redirects and migrations, newest first."""
        self._former: Link | None = None
        """During a migration, the connection to the old connection point."""
        self._former_handle: asyncio.TimerHandle | None = None
        self._renewal: asyncio.Task[None] | None = None

    def start(self, timeout_s: float = math.inf, url: str = "") -> tuple[asyncio.Future[None], asyncio.Task[None]]:
        """Start connecting, and end the client unless it has logged in to `url` within `timeout_s`."""
        loop = asyncio.get_running_loop()
        self._channel.bind()
        self.first = loop.create_future()
        self.supervisor = loop.create_task(self._supervise(), name=f"kittiwake client {self._protocol.client_id}")
        self.supervisor.add_done_callback(self._supervisor_done)
        self._logs_first_attempts = bool(url) and timeout_s == math.inf
        if timeout_s < math.inf:
            timer = loop.call_later(timeout_s, self._give_up, f"no connection to {url} within {timeout_s:g} s")
            self.first.add_done_callback(lambda _: timer.cancel())
        return self.first, self.supervisor

    def _give_up(self, reason: str) -> None:
        if not self.count:
            failure = ConnectionLostError(f"{reason}: {self.trouble}", reason_code="unreachable")
            failure.__cause__ = self.password_error
            self.stop(failure)

    async def close(self, timeout_s: float = CLOSE_TIMEOUT_S, *, end_session: bool = False) -> None:
        """Wait for the pending publications, and disconnect; see `Client.close`."""
        channel, loop = self._channel, asyncio.get_running_loop()
        if self.supervisor is None:
            self.stop(closed())
            return
        if loop is not channel.loop and (channel.failure is not None or not channel.has_loop):
            return
        channel.check_loop()
        deadline = loop.time() + timeout_s
        link = channel.link
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await channel.drain()
        finally:
            link = channel.link or link
            self.stop(closed(), goodbye=True, end_session=end_session)
        if link is not None:
            try:
                async with asyncio.timeout(max(deadline - loop.time(), FLUSH_TIMEOUT_S)):
                    await asyncio.shield(link.gone)
            except TimeoutError:
                link.abort()
        await asyncio.wait([self.supervisor])

    def _fail(self, error: ConnectionLostError) -> None:
        """End the client permanently, and pass the error to every pending call and every stream."""
        if self._channel.failure is not None:
            return
        self._channel.stop_reserving()
        self._notices.unconfirmed(error.reason)
        self._channel.fail(error)
        self.events.emit("closed", error.reason)
        self._end_draining_limit()
        former, self._former = self._former, None
        if former is not None:
            former.end(error.reason, flush=True)
        self._callbacks.failed(error)
        if self.first is not None and not self.first.done():
            self.first.set_result(None)

    def stop(self, error: ConnectionLostError, *, goodbye: bool = False, end_session: bool = False) -> None:
        """End the client with this error, close its connections and cancel the task that reconnects."""
        self._channel.stop_reserving()
        self._channel.end_dependants(error)  # while they can still send their last frames
        link, self._channel.link = self._channel.link, None
        if goodbye and self._channel.failure is None and link is not None:
            self._protocol.leave(end_session=end_session)
            frames = self._protocol.take_output()
            if frames:
                link.write(frames)
        if self._former is not None and self._protocol.former is not None:
            self._protocol.former.leave()
            self._write_former()
        self._fail(error)
        if link is not None:
            link.end(error.reason, flush=True)
        if self.supervisor is not None and self.supervisor is not asyncio.current_task():
            self.supervisor.cancel()

    def sibling(self, channel: Channel, notices: Notices, callbacks: Callbacks) -> ClientConnection:
        """Return a connection for another session, with the same addresses and credentials, that does not reconnect."""
        route, rng = (self._connectors, self._resolve, self._credentials), random.Random(channel.protocol.client_id)
        return ClientConnection(channel, notices, callbacks, *route, reconnect=False, backoff_s=(0.05, 0.5), rng=rng)

    def url(self, given: str) -> str:
        """Return the URL `given`, extended with the addresses learned from the broker; see `Client.url`."""
        if not self._named or self.partner is not None:
            return given
        is_url = given.startswith((SCHEME, TLS_SCHEME))
        addresses = parse_url(given) if is_url else []  # a custom connector has no URL
        former = map(parse_address, self._former_named)
        return join_url([*map(parse_address, self._named), *addresses, *former], tls=has_tls(given))

    async def _supervise(self) -> None:
        loop = asyncio.get_running_loop()
        attempts = 0  # selects the next connector
        hopeless = 0  # consecutive failures that a retry cannot fix
        while True:
            silent, until = self._silent
            if loop.time() < until and self._connectors[attempts % len(self._connectors)] == silent:
                attempts += 1  # connecting to a lost machine would fail only after the timeout
            connector = self._connectors[attempts % len(self._connectors)]
            attempts += 1
            began = loop.time()
            # This returns only when the connection has ended. How it ended may name the next address: a referral, a
            # redirect or a migration. Those are followed at once, and only then does the backoff apply.
            opened, self.trouble = await self._connection(connector)
            if self._referred is not None:
                opened, self.trouble = await self._follow_referrals(connector)
            for _ in range(REDIRECTS_MAX):
                if not self._redirected or self._channel.failure is not None:
                    break
                # Follow the redirect immediately, and try that address first from now on.
                named, self._redirected = self._redirected, ""
                self.learn([named])
                attempts = 1
                opened, self.trouble = await self._connection(self._connectors[0])
            self._redirected = ""
            while self._addresses:
                # The broker requested a migration, so connect to its addresses without backoff.
                opened, self.trouble = await self._move()
            if self._channel.failure is not None:
                return
            # Retrying does not help against an untrusted certificate or an unusable password.
            hopeless = hopeless + 1 if isinstance(self.error, TlsError | ConfigError) else 0
            if self.count == 0 and hopeless >= len(self._connectors):
                code = "tls" if isinstance(self.error, TlsError) else ConfigError.code
                self._fail(ConnectionLostError(self.trouble, reason_code=code))
                return
            if self._former is None:
                self.events.emit("disconnected", self.trouble)
            # The old connection still receives everything, so this is no outage.
            is_restart = self._former is not None and self.trouble.endswith(MOVE_RESTARTS)
            if is_restart:
                pass
            elif opened and self._channel.is_open:
                self._notices.lost(self.trouble, reconnect=self.reconnect)
            elif (self.count or self._logs_first_attempts) and self._channel.is_open:
                self._notices.not_connected(self.trouble)
            # `reconnect` applies only after the first login. Until then, the attempts go on until the connect timeout.
            # A migration is also tried again while the old connection is open.
            is_moving = self._only_migrates and self._former is not None and (is_restart or not opened)
            if self.count and not self.reconnect and not is_moving:
                self._fail(ConnectionLostError(self.trouble))
                return
            if opened:
                self._backoff.connection_lost(loop.time(), loop.time() - began)
            if opened and self._protocol.durable is not None:
                attempts -= 1  # retry the same host first, because it stores the durable session
            await asyncio.sleep(self._backoff.next_delay_s(loop.time(), self._bye))

    def _offer(self, bursting: Bursting, declined: list[str]) -> None:
        """Let the next login accept a referral to any partner except the declined ones."""
        self._protocol.referral = None if self._stays_home else Referral(bursting.subscribes_only, declined)

    def _stay_home(self) -> None:
        """Leave the partner, if any, and follow no more referrals. Later requests go to the client's own cluster."""
        self._stays_home = True
        if self.partner is None:
            self._protocol.referral = None
        elif self._channel.link is not None:
            self._channel.link.end("only its own cluster has the retained and past readings, conditions and sources")

    async def _follow_referrals(self, home: Connector) -> tuple[bool, str]:
        """Try the partners that `home` names, until one or `home` itself accepts. Returns the same as `_connection`."""
        assert self._bursting is not None, "a referral that the client has not offered to follow"
        declined: list[str] = []
        opened, trouble = False, self.trouble
        while (referred := self._referred) is not None and referred.address not in declined:
            self._referred = None
            if not self._stays_home:
                opened, trouble = await self._at_partner(self._bursting, referred)
                if (opened and not self._stays_home) or self._channel.failure is not None:
                    self._offer(self._bursting, [])
                    break
                self._notices.referred(referred.address, trouble)
            declined = [*declined, referred.address]
            self._offer(self._bursting, declined)
            opened, trouble = await self._connection(home)
        self._referred = None
        return opened, trouble

    async def _at_partner(self, bursting: Bursting, referred: Ended) -> tuple[bool, str]:
        """Run the client at a partner cluster until the connection ends. Returns the same as `_connection`."""
        try:
            connectors, resolve = bursting.ways(referred.address)
        except ConfigError as error:
            return False, str(error)
        home = self._given, self._connectors, self._resolve, self._named, self._former_named
        protocol = ClientProtocol(self._protocol.client_id, self._protocol.instance, receive_window=1)
        protocol.referral = Referral(served_by=referred.address)
        ticket = self._ticket = ClientConnection(
            *(Channel(protocol), Notices(protocol), _IGNORED, self._connectors, self._resolve, self._credentials),
            reconnect=True,
            backoff_s=(0.05, 5.0),
            rng=random.Random(),
        )
        self.partner = referred.address
        self._resolve = resolve
        self._protocol.referral = Referral(referrer=referred.cluster)
        try:
            opened, trouble = await self._connection(random.choice(connectors), PARTNER_TIMEOUT_S)
            while self._addresses and not self._stays_home:
                _, trouble = await self._move()
            return opened, trouble
        finally:
            ticket.stop(ConnectionLostError("the client has left the partner"), goodbye=True)
            self._given, self._connectors, self._resolve, self._named, self._former_named = home
            self.partner, self._ticket, self._addresses = None, None, []

    async def _move(self) -> tuple[bool, str]:
        """Try the migration addresses in turn until one accepts the login. Returns the same as `_connection`."""
        addresses, self._addresses = self._addresses, []
        opened, trouble = False, self.trouble
        for address in addresses:
            opened, trouble = await self._connection(self._resolve(address))
            if opened or self._channel.failure is not None:
                break
        return opened, trouble

    async def _connection(self, connector: Connector, patience_s: float | None = None) -> tuple[bool, str]:
        """Run one connection until it ends. Return whether the login succeeded, and why the connection ended."""
        self._channel.link = link = Link(self)
        self.error, self._bye = None, ""
        patience_s = patience_s or getattr(connector, "patience_s", None) or ATTEMPT_TIMEOUT_S
        try:
            try:
                self._password = await self._read_password()
                async with asyncio.timeout(patience_s):
                    await connector(lambda: link)
                    opened = await link.opened
            except TimeoutError:
                return False, f"no answer within {patience_s:g} s"
            except Exception as error:
                # Usually an OSError, but a custom connector can raise anything. Only this attempt fails.
                self.error = error
                return False, trouble_of(error)
            reason = await link.ended
            self.error = link.error
            if link.went_silent:
                self._silent = connector, asyncio.get_running_loop().time() + AVOIDED_S
            return opened, reason
        finally:
            self._password = ""
            self._plan_renewal(None)
            # Abort the link on every exit, except during a migration or when close() is still flushing its Goodbye.
            if self._channel.failure is None and not link.parted:
                link.end("the attempt was given up")

    async def _read_password(self) -> str:
        """Return the password for the next login.

        Raises:
            ConfigError: The password is unusable.
            OSError: The password function failed. Only the exception type is named, as its text may contain secrets.
        """
        try:
            async with asyncio.timeout(PASSWORD_TIMEOUT_S):
                password = await self._credentials.password()
        except ConfigError:
            raise
        except Exception as error:
            self.password_error = error
            raise OSError(f"the function that gives the password has raised {type(error).__name__}") from error
        self.password_error = None
        return password

    def _plan_renewal(self, ends_in_ms: int | None) -> None:
        """Reschedule the token renewal for a login that expires in `ends_in_ms`. None cancels it."""
        if self._renewal is not None:
            self._renewal.cancel()
            self._renewal = None
        if ends_in_ms is not None and self._credentials.renews:
            self._renewal = asyncio.create_task(self._renew(ends_in_ms / 1000))

    async def _renew(self, left_s: float) -> None:
        """Send a new login token halfway to the old one's expiry. If fetching it fails, halve the wait and retry."""
        while True:
            left_s /= 2
            await asyncio.sleep(max(left_s, RENEWAL_S_MIN))
            try:
                self._protocol.renew(await self._read_password())
            except (OSError, ConfigError) as error:
                self._notices.renewed(str(error))
            else:
                self._channel.flush()
                return

    def _broken(self, error: BaseException) -> None:
        """End the client after an internal error, so that pending calls fail instead of hanging."""
        failure = ConnectionLostError(f"internal error in the client: {error!r}", reason_code="internal")
        failure.__cause__ = error
        self.stop(failure)

    def _supervisor_done(self, supervisor: asyncio.Task[None]) -> None:
        if supervisor.cancelled():
            if self._channel.failure is None:  # `asyncio.run` cancels all tasks when it ends
                self.stop(wrong_loop("has ended, or has cancelled the client's task"))
        elif (error := supervisor.exception()) is not None:
            self._broken(error)

    # LinkListener

    def made(self, link: Link) -> None:
        assert link is self._channel.link, "an attempt began before the last one was over"
        password, self._password = self._password, ""
        self._protocol.connection_made(self._credentials.user, password)
        self._channel.flush()

    def ended(self, link: Link) -> None:
        """Handle the end of the current link, or of the old one during a migration."""
        if link is self._former:
            self._former_over()
        elif link is self._channel.link and self._channel.failure is None:
            self._protocol.connection_lost()

    def tick(self) -> bool:
        """Count one heartbeat interval, and return whether the broker is still responsive."""
        return self._protocol.tick()

    def received(self, link: Link, data: bytes) -> None:
        """Pass received bytes to the protocol, and act on the outcomes."""
        if link is self._former:
            self._former_received(link, data)
            return
        if link is not self._channel.link:
            return
        try:
            for outcome in self._protocol.receive(data):
                self._perform(link, outcome)
            self._channel.flush()
        except Exception as error:
            self._broken(error)
            raise

    def _perform(self, link: Link, outcome: Outcome) -> None:
        if isinstance(outcome, Arrived):
            self._callbacks.arrived(outcome.inboxes)
        elif isinstance(outcome, Moving):
            # A client that does not move is served until the connection point closes the connection.
            if self._former is None and not self._channel.closing and (self.reconnect or self._only_migrates):
                self._part(link, outcome.addresses)
        elif isinstance(outcome, Restored):
            # The new connection now has all subscriptions, so the old connection point may end the old session.
            if self._protocol.former is not None:
                self._protocol.former.confirm()
                self._write_former()
                self._limit_draining()
        elif isinstance(outcome, Offer):
            outcome.notify()
        elif isinstance(outcome, Request):
            self._callbacks.answered(outcome)
        elif isinstance(outcome, TokenRenewed):
            self._notices.renewed(outcome.refusal)
            self._plan_renewal(outcome.ends_in_ms)
        elif isinstance(outcome, Warned):
            self._notices.warned(outcome.number, outcome.warning)
        elif isinstance(outcome, Dropped):
            self._notices.dropped(outcome)
        elif isinstance(outcome, Opened):
            self.count += 1
            self._end_draining_limit()  # a migration that has lost its new connection restores everything again
            if self._ticket is not None and self._ticket.supervisor is None:
                self._ticket.start()
                self._notices.referred(self.partner or "")
            elif self._bursting is not None and self.partner is None:
                self._protocol.referral = None  # only new subscribers are referred
            self._callbacks.opened(outcome.welcome)
            self.events.emit("connected")
            self._plan_renewal(outcome.welcome.ends_in_ms)
            link.start_heartbeat(outcome.welcome.heartbeat_ms / 1000)
            if not link.opened.done():
                link.opened.set_result(True)
            if self.first is not None and not self.first.done():
                self.first.set_result(None)
        else:
            self._ended(link, outcome)

    def learn(self, addresses: list[str]) -> None:
        """Try these addresses first from now on, because the configured connection points may be gone."""
        former = dict.fromkeys(one for one in (*self._named, *self._former_named) if one not in addresses)
        self._named, self._former_named = addresses, list(former)[:NAMED_KEPT]
        self._connectors = [
            *map(self._resolve, self._named),
            *self._given,
            *map(self._resolve, self._former_named),
        ]

    # Migration

    def _part(self, link: Link, addresses: list[str]) -> None:
        """Start migrating to one of the addresses, and keep the current connection open until it has drained."""
        self._addresses = addresses
        self.learn(addresses)
        self._former = link
        self._protocol.part()
        self._channel.link = None
        link.part()
        self._write_former()

    def _limit_draining(self) -> None:
        """Start the old connection's deadline.

        Restoring thousands of subscriptions at a busy worker can take longer than FORMER_S. Until that is done, the old
        connection is the only one that gets every notification, so it has no deadline before.
        """
        if self._former is not None:
            reason = "the old connection did not drain in time"
            self._former_handle = asyncio.get_running_loop().call_later(FORMER_S, self._former.end, reason)

    def _end_draining_limit(self) -> None:
        if self._former_handle is not None:
            self._former_handle.cancel()

    def _former_received(self, link: Link, data: bytes) -> None:
        former = self._protocol.former
        assert former is not None, "a former connection without its session"
        self._callbacks.arrived(former.receive(data))
        self._write_former()
        if former.over:
            link.end("the move is over")

    def _write_former(self) -> None:
        former = self._protocol.former
        if former is not None and self._former is not None:
            frames = former.take_output()
            if frames:
                self._former.write(frames)

    def _former_over(self) -> None:
        """Finish a migration once the old connection has closed: deliver what the new connection buffered meanwhile."""
        self._former = None
        self._end_draining_limit()
        if self._protocol.former is None or self._channel.failure is not None:
            return
        if not self._protocol.former.is_lossless:
            if self._only_migrates:
                self.stop(ConnectionLostError("the connection was lost during a migration"))
                return
            if self._channel.is_open:
                self._notices.migration_interrupted()
        self._callbacks.arrived(self._protocol.settle())
        self._channel.flush_soon()
        asked, link = self._protocol.asked, self._channel.link
        if asked and link is not None and self._protocol.state == "open":
            self._part(link, asked)

    def _ended(self, link: Link, outcome: Ended) -> None:
        is_login = not link.opened.done()
        if is_login and self.partner is not None:
            pass  # whatever the partner's reason, the client returns to its own cluster
        elif is_login and outcome.code == "partner" and self._bursting is not None:
            self._referred = outcome
        else:
            if not outcome.reconnect:
                self._fail(ConnectionLostError(outcome.reason, reason_code=outcome.code))
            self._redirected, self._bye = outcome.address, outcome.code
        link.end(f"{outcome.code}: {outcome.reason}")
