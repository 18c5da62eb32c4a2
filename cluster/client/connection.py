"""Keeps a client connected: tries the addresses in turn, follows the broker's word to another one, and moves there.

One task, the supervisor, keeps a connection: it tries the hosts in turn, with a delay that doubles from one failure
to the next and is drawn at random from its upper half, so that many clients do not come back at once.
Everything else happens in callbacks of the transport.

    redirect    a durable session is kept by another connection point: the client goes there at once
    move        the connection point is about to leave: the client goes on at another one, and keeps the former
                connection for what still comes on it (`move.py`)
    renewal     halfway to the end of its token, the client sends a new one on the open connection
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from cluster.client.address import (
    SCHEME,
    TLS_SCHEME,
    Connector,
    has_tls,
    join_url,
    parse_address,
    parse_url,
    trouble_of,
)
from cluster.client.channel import Channel
from cluster.client.credentials import Credentials
from cluster.client.inbox import Inbox
from cluster.client.link import Link
from cluster.client.notices import Notices
from cluster.client.outcomes import Arrived, Ended, Moving, Opened, Outcome, Restored, Warned
from cluster.client.publishing import Offer
from cluster.client.requests import Request
from cluster.client.tls import TlsError
from cluster.errors import ConfigError, ConnectionLostError
from cluster.wire.frames import TokenRenewed, Welcome

ATTEMPT_TIMEOUT_S = 5.0
"""From opening the transport to Welcome; longer, and the next host is tried. A connector may have a `patience_s`."""
PASSWORD_TIMEOUT_S = 10.0
"""How long a function may take to return the password for one login."""
RENEWAL_S_MIN = 0.1
"""The shortest wait before a renewal: the function may return the same token until that has nearly expired."""
NAMED_KEPT = 8
"""How many older addresses a client remembers of those that the broker has named."""
STEADY_S = 10.0
"""A connection that lived this long was a good one: the next delay starts small again."""
FORMER_S = 60.0
"""How long the client waits, after moving, for what still comes from its former connection point."""
REDIRECTS_MAX = 3
"""How often in a row a client follows a connection point's word that its durable session is elsewhere. After that it
waits as after a failure."""


class Callbacks(NamedTuple):
    """The functions that a connection calls to report to its client."""

    opened: Callable[[Welcome], None]
    arrived: Callable[[Iterable[Inbox]], None]
    answered: Callable[[Request], None]
    failed: Callable[[ConnectionLostError], None]
    """Called once, when the client has ended permanently."""


class ClientConnection:
    """The connections of one client, one after the other; while it moves there are two.

    connectors, resolve, reconnect, backoff_s, rng: as `Client` takes them. credentials: for each login.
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
        reconnect: bool,
        backoff_s: tuple[float, float],
        rng: random.Random,
    ) -> None:
        self._channel = channel
        self._protocol = channel.protocol
        self._notices = notices
        self._callbacks = callbacks
        self._given = self._connectors = connectors
        self._resolve = resolve
        self._credentials = credentials
        self._password = ""
        """For the login that is about to begin, and no longer."""
        self.reconnect = reconnect
        self._backoff_s = backoff_s
        self._rng = rng
        self.count = 0
        """How many connections were opened."""
        self.first: asyncio.Future[None] | None = None
        """Done when the first connection is open, or will never be."""
        self.supervisor: asyncio.Task[None] | None = None
        self.trouble: str = "no attempt was made"
        """Why the last connection ended, or could not be opened."""
        self.error: Exception | None = None
        """What the last attempt to open one has raised."""
        self.password_error: Exception | None = None
        """What the program's function for the password has raised the last time; None if it has returned one."""
        self._redirected = ""
        """The address that the broker has named for the durable session, until the client has tried it."""
        self._addresses: list[str] = []
        """Where the broker has asked this client to move."""
        self._named: list[str] = []
        """The addresses that the broker has named last: where to move, or where the durable session is."""
        self._former_named: list[str] = []
        """The addresses that the broker has named before, the latest first."""
        self._former: Link | None = None
        """While the client moves: the connection to the connection point that it leaves."""
        self._former_handle: asyncio.TimerHandle | None = None
        self._renewal: asyncio.Task[None] | None = None

    def start(self) -> tuple[asyncio.Future[None], asyncio.Task[None]]:
        """Begin to connect; return `first` and `supervisor`."""
        loop = asyncio.get_running_loop()
        self.first = loop.create_future()
        self.supervisor = loop.create_task(self._supervise(), name=f"kittiwake client {self._protocol.client_id}")
        self.supervisor.add_done_callback(self._supervisor_done)
        return self.first, self.supervisor

    def _fail(self, error: ConnectionLostError) -> None:
        """End the client permanently, and pass the error to every pending call and every stream."""
        if self._channel.failure is not None:
            return
        self._channel.fail(error)
        if self._former_handle is not None:
            self._former_handle.cancel()
        former, self._former = self._former, None
        if former is not None:
            former.end(error.reason, flush=True)
        self._callbacks.failed(error)
        if self.first is not None and not self.first.done():
            self.first.set_result(None)

    def stop(self, error: ConnectionLostError, *, goodbye: bool = False, end_session: bool = False) -> None:
        """End the client with this error, close its connections and stop the supervisor."""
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

    def url(self, given: str) -> str:
        """Return where to connect the next time, of a client that was given this URL; see `Client.url`."""
        if not self._named:
            return given
        is_url = given.startswith((SCHEME, TLS_SCHEME))
        addresses = parse_url(given) if is_url else []  # else the connector knows the way
        former = map(parse_address, self._former_named)
        return join_url([*map(parse_address, self._named), *addresses, *former], tls=has_tls(given))

    async def _supervise(self) -> None:
        loop = asyncio.get_running_loop()
        failures = attempts = hopeless = 0
        while True:
            connector = self._connectors[attempts % len(self._connectors)]
            attempts += 1
            began = loop.time()
            opened, self.trouble = await self._connection(connector)
            for _ in range(REDIRECTS_MAX):
                if not self._redirected or self._channel.failure is not None:
                    break
                # The session's home is the first to be asked from now on, and again at once.
                named, self._redirected = self._redirected, ""
                self.learn([named])
                attempts = 1
                opened, self.trouble = await self._connection(self._connectors[0])
            self._redirected = ""
            while self._addresses:
                # Asked to move: there first, and at once.
                opened, self.trouble = await self._move()
            if self._channel.failure is not None:
                return
            # A wrong certificate or a password that can't be one: another try would hardly do better.
            hopeless = hopeless + 1 if isinstance(self.error, TlsError | ConfigError) else 0
            if self.count == 0 and hopeless >= len(self._connectors):
                code = "tls" if isinstance(self.error, TlsError) else ConfigError.code
                self._fail(ConnectionLostError(self.trouble, reason_code=code))
                return
            if opened and self._channel.is_open:
                self._notices.lost(self.trouble, reconnect=self.reconnect)
            elif self.count and self._channel.is_open:
                self._notices.not_connected(self.trouble)
            if opened and not self.reconnect:
                self._fail(ConnectionLostError(self.trouble))
                return
            if opened and loop.time() - began >= STEADY_S:
                failures = 0
            if opened and self._protocol.durable is not None:
                attempts -= 1  # where it lives is where to look first
            first, largest = self._backoff_s
            delay = min(largest, first * 2.0 ** min(failures, 30))
            failures += 1
            await asyncio.sleep(delay * (0.5 + self._rng.random() / 2))

    async def _move(self) -> tuple[bool, str]:
        """Hold a connection to one of the addresses that the broker has named; return as `_connection`."""
        addresses, self._addresses = self._addresses, []
        opened, trouble = False, self.trouble
        for address in addresses:
            opened, trouble = await self._connection(self._resolve(address))
            if opened or self._channel.failure is not None:
                break
        return opened, trouble

    async def _connection(self, connector: Connector) -> tuple[bool, str]:
        """Hold one connection for as long as it lasts; return whether the login succeeded, and why it ended."""
        self._channel.link = link = Link(self)
        self.error = None
        patience_s = getattr(connector, "patience_s", None) or ATTEMPT_TIMEOUT_S
        try:
            try:
                self._password = await self._read_password()
                async with asyncio.timeout(patience_s):
                    await connector(lambda: link)
                    opened = await link.opened
            except TimeoutError:
                return False, f"no answer within {patience_s:g} s"
            except Exception as error:
                # OSError as a rule; whatever else a stranger's connector raises is trouble of this attempt, too.
                self.error = error
                return False, trouble_of(error)
            reason = await link.ended
            return opened, reason
        finally:
            self._password = ""
            self._plan_renewal(None)
            # On every way out, cancellation by close() alone left to flush its goodbye.
            if self._channel.failure is None and not link.parted:
                link.end("the attempt was given up")

    async def _read_password(self) -> str:
        """Return the password for the next login. Raises ConfigError for one that can't be; OSError where the program's
        function fails, whose own words may hold what is secret, so that only the kind of its error is named."""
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
        """Replace the planned renewal. ends_in_ms: the time until the login ends; None for no renewal."""
        if self._renewal is not None:
            self._renewal.cancel()
            self._renewal = None
        if ends_in_ms is not None and self._credentials.renews:
            self._renewal = asyncio.create_task(self._renew(ends_in_ms / 1000))

    async def _renew(self, left_s: float) -> None:
        """Send a new token when half of the time is over; if the function fails, after half of the rest."""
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
        """End the client after a broken invariant: whoever waits is told, and the event loop's handler logs it."""
        failure = ConnectionLostError(f"a mistake in the client: {error!r}", reason_code="internal")
        failure.__cause__ = error
        self.stop(failure)

    def _supervisor_done(self, supervisor: asyncio.Task[None]) -> None:
        if not supervisor.cancelled() and (error := supervisor.exception()) is not None:
            self._broken(error)

    # Called by a link --------------------------------------------------------------------------------------------

    def made(self, link: Link) -> None:
        """Log in, as the transport is open."""
        assert link is self._channel.link, "an attempt began before the last one was over"
        password, self._password = self._password, ""
        self._protocol.connection_made(self._credentials.user, password)
        self._channel.flush()

    def ended(self, link: Link) -> None:
        """Note that nothing more comes on this link."""
        if link is self._former:
            self._former_over()
        elif link is self._channel.link and self._channel.failure is None:
            self._protocol.connection_lost()

    def tick(self) -> bool:
        """Count one heartbeat; return whether the broker has been heard of lately."""
        return self._protocol.tick()

    def received(self, link: Link, data: bytes) -> None:
        """Take what has come on a link, and do what it asks for."""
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
            if self._former is None and not self._channel.closing and self.reconnect:
                self._part(link, outcome.addresses)
        elif isinstance(outcome, Restored):
            if self._protocol.former is not None:
                self._protocol.former.confirm()
                self._write_former()
        elif isinstance(outcome, Offer):
            outcome.notify()
        elif isinstance(outcome, Request):
            self._callbacks.answered(outcome)
        elif isinstance(outcome, TokenRenewed):
            self._notices.renewed(outcome.refusal)
            self._plan_renewal(outcome.ends_in_ms)
        elif isinstance(outcome, Warned):
            self._notices.warned(outcome.number, outcome.warning)
        elif isinstance(outcome, Opened):
            self.count += 1
            self._callbacks.opened(outcome.welcome)
            self._plan_renewal(outcome.welcome.ends_in_ms)
            link.start_heartbeat(outcome.welcome.heartbeat_ms / 1000)
            if not link.opened.done():
                link.opened.set_result(True)
            if self.first is not None and not self.first.done():
                self.first.set_result(None)
        else:
            self._ended(link, outcome)

    def learn(self, addresses: list[str]) -> None:
        """Try these addresses first from now on: the connection points that the application knows may be gone."""
        former = dict.fromkeys(one for one in (*self._named, *self._former_named) if one not in addresses)
        self._named, self._former_named = addresses, list(former)[:NAMED_KEPT]
        self._connectors = [
            *map(self._resolve, self._named),
            *self._given,
            *map(self._resolve, self._former_named),
        ]

    # Moving ------------------------------------------------------------------------------------------------------

    def _part(self, link: Link, addresses: list[str]) -> None:
        """Begin to move to one of the addresses; the present connection stays open for what still comes on it."""
        self._addresses = addresses
        self.learn(addresses)
        self._former = link
        self._protocol.part()
        self._channel.link = None
        link.part()
        loop = asyncio.get_running_loop()
        self._former_handle = loop.call_later(FORMER_S, link.end, "what was underway took too long")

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
        """End a move, as the former connection is over: deliver what the new one has brought meanwhile."""
        self._former = None
        if self._former_handle is not None:
            self._former_handle.cancel()
        if self._protocol.former is None or self._channel.failure is not None:
            return
        self._callbacks.arrived(self._protocol.settle())
        self._channel.flush_soon()
        asked, link = self._protocol.asked, self._channel.link
        if asked and link is not None and self._protocol.state == "open":
            self._part(link, asked)

    def _ended(self, link: Link, outcome: Ended) -> None:
        if not outcome.reconnect:
            self._fail(ConnectionLostError(outcome.reason, reason_code=outcome.code))
        self._redirected = outcome.address
        link.end(f"{outcome.code}: {outcome.reason}")
