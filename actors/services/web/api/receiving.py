"""The routes that subscribe: `/v1/latest`, and the server-sent events of `/v1/events`.

A search uses the client that its login shares (`clients.py`). Each stream has its own client. That one migrates when
the cluster scales in, but does not reconnect after a failure, which would leave a gap that the caller cannot see. The
stream ends instead, and the caller's `Last-Event-ID` resumes it from the stored past.
"""

import asyncio
import contextlib
import re
import secrets
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec
from aiohttp import web

from actors.services.web.api.clients import SharedClients
from actors.services.web.api.current import DeviceStates, device_of
from actors.services.web.api.forms import (
    EventsParameters,
    HttpError,
    LatestParameters,
    Parameters,
    Problem,
    Reading,
    Readings,
    Ticket,
)
from actors.services.web.api.logins import Caller, Logins
from actors.services.web.bodies import list_response
from actors.services.web.console.devices.directory import Directories
from actors.services.web.console.devices.record import NAME_CHARACTERS
from cluster.client import Client, Notification, Subscription
from cluster.client.filters import has_rule
from cluster.config import Config
from cluster.errors import KittiwakeError, RefusedError
from cluster.helpers.timestamps import iso_text
from cluster.helpers.turns import in_turns
from cluster.language import F
from cluster.language.filter import read_filter
from cluster.language.inputs import tree_inputs
from cluster.language.replay_clauses import NOW, Past, past_of, split_past, with_past
from cluster.payloads.device_messages import listed_name, station_name
from cluster.quota import Quota
from cluster.readings.reading import ReadingColumns
from cluster.users.names import HTTP_PREFIX
from cluster.wire.results import NAME_ATTRIBUTE

HEARTBEAT_S = 15.0
"""Interval of the writes that keep proxies from closing an idle stream, and of the checks of its login."""
POLL_S = 1.0
"""How soon an idle stream notices that its caller has disconnected, and stops counting against `web.viewers`."""
WRITE_S = 60.0
"""A stream is closed if its caller reads nothing for this long."""
LATEST_S = 60.0
DIRECTORY_WAIT_S = 10.0
"""How long `current` waits for the index of devices to catch up with the matched output."""
BEHIND: Final = "the stored readings are still being read, so a newer reading that is not retained may be missing"
DEVICES_MAX = 100_000
"""Maximum number of devices whose states one request with `current` holds."""
OVERLAP_S: Final = 60
"""How far before `Last-Event-ID` a stream resumes. Publishers are ordered only among themselves, not by time."""
TICKET_S = 60
TICKETS_MAX = 100
"""Maximum number of unused tickets of one user. Beyond it, the oldest expires."""

_STREAM_HEADERS: Final = {"Content-Type": "text/event-stream", "Cache-Control": "no-store", "X-Accel-Buffering": "no"}
_encode = msgspec.json.Encoder().encode


@dataclass(slots=True)
class _IssuedTicket:
    caller: Caller
    ends_s: float  # when it expires on the monotonic clock, unless a stream uses it
    streams: int = 0  # the number of open streams that use it


class Receiving:
    """The handlers of the subscribing routes. `connect` takes the arguments of `local_client`."""

    def __init__(
        self,
        config: Config,
        logins: Logins,
        shared: SharedClients,
        connect: Callable[..., Client],
        directories: Directories,
    ) -> None:
        self._directories, self._has_output = directories, config.output.path is not None
        self._settings, self._filter_limits = config.web, config.filter_limits
        self._logins = logins
        self._shared, self._connect = shared, connect
        self._open: Counter[str] = Counter()  # by the caller's address
        self._viewers = Quota(config.web.viewers)
        self._tickets: dict[str, _IssuedTicket] = {}  # oldest first

    async def ticket(self, _: web.Request, caller: Caller, __: Parameters, ___: bytes) -> Ticket:
        now_s, user = time.monotonic(), caller.permission.user
        self._tickets = {name: one for name, one in self._tickets.items() if one.streams or one.ends_s > now_s}
        unused = [name for name, one in self._tickets.items() if not one.streams and one.caller.permission.user == user]
        if len(unused) >= TICKETS_MAX:
            del self._tickets[unused[0]]
        self._tickets[name := secrets.token_urlsafe(32)] = _IssuedTicket(caller, now_s + TICKET_S)
        return Ticket(name, TICKET_S)

    async def ticket_holder(self, name: str) -> Caller:
        """Return the caller to whom a ticket was issued. Raises RefusedError if the ticket or the login has ended."""
        ticket = self._tickets.get(name)
        if ticket is None or not (ticket.streams or ticket.ends_s > time.monotonic()):
            raise RefusedError("the ticket is unknown or has expired; POST /v1/tickets issues one", code="login")
        return await self._logins.check(ticket.caller.request)

    async def latest(self, _: web.Request, caller: Caller, given: LatestParameters, __: bytes) -> web.Response:
        if has_rule(given.filter):
            raise HttpError(400, "filter", "/v1/latest takes a filter without a rule; use /v1/events for rules")
        if given.since is not None and given.per is None:
            raise HttpError(400, "parameter", "since needs per, the attribute that names a device")
        if given.partial and given.since is None:
            raise HttpError(400, "parameter", "partial needs since")
        await self._directories.users.gate(POLL_S)
        customers = self._directories.users.device_keys(caller.permission)[:-1]
        search = partial(self._current, caller) if given.current else _last_matches
        try:
            with self._admitted(caller):
                async with asyncio.timeout(LATEST_S):
                    found = await self._search(caller, partial(search, given, customers))
        except TimeoutError:
            raise HttpError(504, "timeout", f"the search took more than {LATEST_S:g} s; narrow it") from None
        # `list_response` would take a percent sign for a placeholder.
        warning = b',"warning":' + _encode(found.warning).replace(b"%", rb"\u0025") if found.warning else b""
        readings = sorted(found.readings, key=lambda one: one.time)
        response = await list_response(readings, lambda one: one, b'{"readings":%b' + warning + b"}")
        response.headers["Cache-Control"] = "no-store"
        return response

    async def _search(self, caller: Caller, search: Callable[[Client], Awaitable[Readings]]) -> Readings:
        """Run a search on the caller's shared client, or on a new one if the shared one cannot give the answer."""
        async with self._shared.client_of(caller) as shared:
            if shared.connected:
                reconnections = shared.reconnections
                try:
                    found = await search(shared)
                    if shared.reconnections == reconnections:  # otherwise it may mix old and new readings
                        return found
                except RefusedError as error:
                    if error.code != "too_many":  # concurrent searches count towards the limits of one client
                        raise
        async with self._own_client(caller) as client:
            return await search(client)

    async def _current(
        self, caller: Caller, given: LatestParameters, customers: Sequence[str], client: Client
    ) -> Readings:
        """Return the matching states. The cluster applies the role to the readings."""
        if given.per is None:
            raise HttpError(400, "parameter", "current needs per, the attribute that names a device")
        filter = read_filter(given.filter, caller.permission.filter_limits(self._filter_limits))
        if NAME_ATTRIBUTE in tree_inputs(filter.tree):
            raise HttpError(400, "filter", "current tests readings; a condition's retained results are always current")
        columns = ReadingColumns(**msgspec.structs.asdict(self._settings.readings))
        states, found = DeviceStates(filter, given.per, customers, columns), []
        async with contextlib.aclosing(_batches(client, str(F[given.per].exists()), given)) as batches:
            async for batch in batches:
                async for one in in_turns(batch):
                    states.add(_reading(one))
                if len(states.devices) > DEVICES_MAX:
                    raise HttpError(422, "limit", f"current tests at most {DEVICES_MAX:,} devices; shorten since")
        if not states.devices:
            return Readings([], _no_devices(given))
        is_complete = given.since is not None or await self._add_stored(states, caller, given.per)
        async for device in in_turns(states.devices):
            if match := states.matching(device):
                found.append(match)
                _check_count(len(found), given)
        return Readings(found, "" if is_complete else BEHIND)

    async def _add_stored(self, states: DeviceStates, caller: Caller, per: str) -> bool:
        """Update the devices with the readings that were not retained, and return whether all of those are known."""
        if not (self._has_output and caller.permission.past_us):
            return True
        try:
            directory = await self._directories.of(caller.permission)
            keys, readings = directory.keys, in_turns(map(states.newest, states.devices))
            # If another attribute names the listed device, its record may combine several values of `per`.
            names = {
                listed_name(one.attributes, keys, one.publisher)
                async for one in readings
                if listed_name(one.attributes, keys[-1:], "") == station_name(one.attributes[per])
            }
            is_complete = await directory.catch_up(DIRECTORY_WAIT_S)
            records = await directory.read(lambda index: [index.device(name[:NAME_CHARACTERS]) for name in names])
        except KittiwakeError, OSError:  # the retained readings must be answered without the output too
            return False
        since_s = time.time() - caller.permission.past_us / 1e6
        async for record in in_turns(filter(None, records)):
            states.update(record, since_s)
        return is_complete

    async def events(
        self, request: web.Request, caller: Caller, given: EventsParameters, _: bytes
    ) -> web.StreamResponse:
        last_id = request.headers.get("Last-Event-ID", "")
        resumed, response = _resume_time(last_id), web.StreamResponse(headers=_STREAM_HEADERS)
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(self._admitted(caller, given.ticket))
            client = await stack.enter_async_context(self._own_client(caller))
            opened_s = time.time()
            text, past = split_past(given.filter)
            if past is not None and given.since is not None:
                raise HttpError(400, "parameter", "give since in the filter or as a parameter, not both")
            past = past or past_of(given.since)
            if given.partial:
                if past is None:
                    raise HttpError(400, "parameter", "partial needs since")
                past = past._replace(is_partial=True)
            stream, gap = await _subscribe(client, text, past, given, resumed)
            await response.prepare(request)
            # An id before the first event lets a caller resume who has received nothing yet.
            start = b"id: %.3f\n" % opened_s if gap or (resumed is None and past is None) else _id_line(last_id)
            try:
                try:
                    await _write(response, b"retry: 1000\n" + start + b"\n" + gap)
                    await self._forward(stream, request, response, caller)
                    await _write(response, _event("end", {}))
                except KittiwakeError as error:
                    await _write(response, _event("failure", Problem(str(error), error.code)))
            except ConnectionError:
                if request.transport is not None:
                    request.transport.abort()
        return response

    async def _forward(
        self, stream: Subscription, request: web.Request, response: web.StreamResponse, caller: Caller
    ) -> None:
        """Write the notifications as events until the subscription ends."""
        loop, gaps = asyncio.get_running_loop(), 0

        async def report_gaps() -> None:
            nonlocal gaps
            reported, gaps = gaps, stream.dropped.get("incomplete", 0)
            if gaps > reported:
                await _write(response, _event("gap", Problem("a part of the past is not stored", "incomplete")))

        while True:
            due_s, is_idle = loop.time() + HEARTBEAT_S, stream._is_live
            while loop.time() < due_s:
                if request.transport is None:
                    raise ConnectionResetError("the caller has disconnected")
                await self._logins.confirm(caller)
                await report_gaps()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(min(due_s, loop.time() + POLL_S)):
                        batch = await stream.take(256)
                    if not batch:
                        await report_gaps()
                        return
                    is_idle = False
                    await _write(response, b"".join(map(_notification_event, batch)))
            await self._logins.check(caller.request)
            # Without a new id, a quiet stream would resume from a time beyond the role's `past`, or the retention.
            await _write(response, b"id: %.3f\n\n" % (time.time() - HEARTBEAT_S) if is_idle else b":\n\n")

    def _own_client(self, caller: Caller) -> Client:
        return self._connect(**caller.client_options(f"{HTTP_PREFIX}{secrets.token_hex(4)}"), reconnect="migrate")

    @contextlib.contextmanager
    def _admitted(self, caller: Caller, ticket_name: str = "") -> Iterator[None]:
        """Count a request towards the limits for open pages. Its ticket lasts for as long as the request."""
        address, user = caller.request.address, caller.permission.user
        if self._open[address] >= self._settings.viewers_per_address or not self._viewers.take(user):
            raise HttpError(429, "too_many", "too many subscriptions are open (web.viewers, web.viewers_per_address)")
        ticket = self._tickets.get(ticket_name) or _IssuedTicket(caller, 0)
        self._open[address] += 1
        ticket.streams += 1
        try:
            yield
        finally:
            self._viewers.release(user)
            self._open[address] -= 1
            if not self._open[address]:
                del self._open[address]
            ticket.streams -= 1
            ticket.ends_s = time.monotonic() + TICKET_S


async def _batches(client: Client, filter: str, given: LatestParameters) -> AsyncGenerator[list[Notification]]:
    """Yield the retained readings that match, or with `since` the stored ones. Closing it ends the subscription."""
    if given.since is None:
        stream = await client.subscribe(filter, policy="disconnect", initial="valid", wakes=False)
    else:
        stream = await client.subscribe(filter, since=given.since, before="now", partial=given.partial, wakes=False)
    try:
        if given.since is None:
            retained = await stream.caught_up()
            stream._unsubscribe()  # live readings would pile up while the caller works
            yield retained
        else:
            while batch := await stream.take():
                yield batch
    finally:
        stream._unsubscribe()  # unlike `close`, it does not wait for the confirmation


async def _last_matches(given: LatestParameters, customers: Sequence[str], client: Client) -> Readings:
    """Return the readings that match, or with `per` the last accepted match of each device."""
    newest: dict[object, Notification] = {}
    async with contextlib.aclosing(_batches(client, given.filter, given)) as batches:
        async for batch in batches:
            for one in batch:
                key = one if given.per is None else device_of(one.attributes, given.per, customers)
                if key is not None and one.time >= newest.get(key, one).time:
                    newest[key] = one
            _check_count(len(newest), given)
    return Readings([_reading(one) async for one in in_turns(newest.values())])


def _no_devices(given: LatestParameters) -> str:
    if given.since is None:
        source, remedy = "retained reading", "add since, such as since=1h, to search the stored past"
    else:
        source, remedy = "stored reading of this period", "try a longer since"
    return f"no {source} has the attribute {given.per!r}; check that per names one attribute, or {remedy}"


def _check_count(count: int, given: LatestParameters) -> None:
    if count > given.limit:
        raise HttpError(422, "limit", f"more than {given.limit:,} readings match; narrow the filter or raise limit")


async def _subscribe(
    client: Client, text: str, past: Past | None, given: EventsParameters, resumed: str | None
) -> tuple[Subscription, bytes]:
    """Open a stream's subscription. Also return a `gap` event if the stream cannot resume where it had stopped."""
    subscribe = partial(client.subscribe, policy="disconnect", wakes=given.wakes)
    gap = b""
    if resumed is not None:
        try:
            if has_rule(text):
                raise RefusedError("the rule has restarted without its state", code="restarted")
            if given.initial == "valid":
                raise RefusedError("the stream begins again with the retained readings", code="initial")
            return await subscribe(with_past(text, (past or Past(resumed))._replace(since=resumed))), b""
        except RefusedError as error:
            gap = _event("gap", Problem(f"events since the last one may be missing: {error}", error.code))
        if past is not None and not past.is_warm:
            past = past._replace(since=NOW) if past.before else None  # the caller has already received that past
    return await subscribe(with_past(text, past), initial=given.initial), gap


def failed_stream(last_id: str, problem: Problem) -> web.Response:
    """Report a temporary failure to a resuming caller. An `EventSource` never reconnects after an error status."""
    body = b"retry: 3000\n" + _id_line(last_id) + _event("failure", problem)
    return web.Response(body=body, headers=_STREAM_HEADERS)


def _id_line(last_id: str) -> bytes:
    """Repeat the caller's id, which an event without an id could otherwise reset."""
    return f"id: {last_id}\n".encode() if re.fullmatch(r"[0-9.]+", last_id) else b""


def _resume_time(last_id: str) -> str | None:
    try:
        return iso_text(round((float(last_id) - OVERLAP_S) * 1e6)) if last_id else None
    except ValueError, OverflowError:
        raise HttpError(400, "parameter", "Last-Event-ID is not the id of an event") from None


async def _write(response: web.StreamResponse, data: bytes) -> None:
    try:
        async with asyncio.timeout(WRITE_S):
            await response.write(data)
    except TimeoutError:
        raise ConnectionAbortedError("the caller does not read") from None


def _event(name: str, data: object) -> bytes:
    return b"event: %b\ndata: %b\n\n" % (name.encode(), _encode(data))


def _notification_event(one: Notification) -> bytes:
    return b"id: %.3f\ndata: %b\n\n" % (one.time, _encode(_reading(one)))


def _reading(one: Notification) -> Reading:
    reading = Reading(one.publisher, one.sequence, one.time, one.attributes, one.initial)
    if one.number:  # a rule's result
        reading.what, reading.at, reading.since, reading.rank = one.what, one.at, one.since, one.rank
        reading.per = list(one.per) if isinstance(one.per, tuple) else one.per
    return reading
