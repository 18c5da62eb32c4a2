"""`kittiwake sub`: prints matching readings to stdout as JSON lines."""

import asyncio
import contextlib
import shlex
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet
from typing import IO, Any, Literal

import click
import msgspec

from actors.tools.commands.connecting import connected
from actors.tools.commands.context import check_names, context_option, filter_in_any_context, follow_context
from actors.tools.commands.duration import DurationType
from actors.tools.commands.failures import CommandFailure, Interrupted, show_filter_error
from actors.tools.commands.filter_argument import expand_area_files
from actors.tools.commands.options import ClientOptions, client_options
from actors.tools.commands.output_pace import PAGE_BYTES, OutputPace
from actors.tools.commands.running import run
from cluster.client import Client, Notification, Policy, Stream
from cluster.client.core.lifetime import without_start
from cluster.client.filters import filter_text, has_past
from cluster.errors import FilterError, KittiwakeError, PolicyError
from cluster.language.context import Context, names_in
from cluster.language.queue_policy import policy_of
from cluster.rules.subscription import read_subscription
from cluster.wire.frames import PASSIVE

BATCH = 1024
WRITE_S = 0.1  # see `_write`
UNPACED_LINES = 8192
"""The last lines before `--limit` do not wait for the reader, which may itself be waiting for the command to exit."""
READINGS = ("reading", "urgent")
"""The kinds of notification that are printed as plain readings.

This applies even if a stateful subscription (rule) emitted the notification.
"""
SILENT_S, SILENT_S_MAX = 5.0, 60.0
"""Initial and maximum interval between checks of why a filter has not matched anything yet."""


@click.command(short_help="Print matching readings as JSON lines.")
@click.argument("filters", metavar="[FILTER...]", nargs=-1, callback=expand_area_files)
@client_options
@click.option(
    "--policy",
    metavar="POLICY",
    default="block",
    show_default=True,
    help="What to do if this subscriber is too slow: block (slow the publishers down), drop_oldest, drop_newest, "
    "latest_per_key(ATTRIBUTE) (keep the newest reading for each value), or disconnect. "
    "Dropped readings are counted on stderr.",
)
@click.option(
    "--initial",
    type=click.Choice(["none", "valid"]),
    default="none",
    show_default=True,
    help="valid: start with the matching retained messages, such as those published with --valid-for.",
)
@click.option(
    "--since",
    metavar="TIME",
    help="Start with the stored readings from this time on: a duration such as 24h, or a time such as "
    "2025-06-01T08:00Z (UTC without a zone).",
)
@click.option("--warm", metavar="TIME", help="Like --since for a rule, but print only the state that the rule reaches.")
@click.option("--before", metavar="TIME", help="With --since or --warm: stop at this time, which can be `now`.")
@click.option("--partial", is_flag=True, help="With --since or --warm: accept a past that is not stored completely.")
@context_option
@click.option(
    "--context-from",
    type=click.File("rb"),
    metavar="FILE",
    help="Change the context with each line of FILE (- is stdin), a JSON object. Unused members are ignored.",
)
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Stop after N readings.")
@click.option(
    "--envelope", is_flag=True, help="Print publisher, sequence, time and matching filters around each reading."
)
@click.option(
    "--wake/--no-wake", default=True, show_default=True, help="Whether to wake sleeping sources that can match."
)
@click.option(
    "--durable",
    is_flag=True,
    help="Let the broker queue readings while this command is not running. Needs --client-id, which names the session, "
    "or --group.",
)
@click.option(
    "--expires",
    type=DurationType(least=1),
    metavar="DURATION",
    help="With --durable: how long the session is kept without a connection. Default: the session's previous value, "
    "or the broker's default (30d).",
)
@click.option("--group", metavar="NAME", help="Share the readings with the other members of this worker group.")
@click.option("--per", metavar="KEY", help="With --group: keep the readings with the same KEY in order, at one member.")
@click.option("--partitions", type=int, metavar="N", help="With --group: the number of queues. Default: 24.")
@click.option(
    "--end-session",
    is_flag=True,
    help="Delete the durable session of --client-id, or the --group, with its queue, and exit.",
)
def sub(
    filters: tuple[str, ...],
    client: ClientOptions,
    policy: Policy,
    initial: Literal["none", "valid"],
    limit: int | None,
    envelope: bool,
    wake: bool,
    context: Context,
    context_from: IO[bytes] | None,
    durable: bool,
    expires: float | None,
    group: str | None,
    per: str | None,
    partitions: int | None,
    end_session: bool,
    **past: Any,
) -> None:
    """Print newly published readings as JSON lines: all of them, or those that match any FILTER, once each.

    `subscribed` on stderr marks the point from which no reading is missed. Disconnections and reconnections are also
    reported there and, on a terminal, the reason why a filter cannot match. Ctrl-C exits with code 0.

    \b
    kittiwake sub
    kittiwake sub 'no2 > 40'
    kittiwake sub 'no2 > 40 and lat between 40.38 and 40.45' 'co > 2' --envelope
    kittiwake sub 'exists no2' --limit 100 > sample.jsonl
    kittiwake sub 'no2 is number then top 10 by no2 desc within 1h distinct station'
    kittiwake sub 'temp is number then when temp > 8 lasting 10m per truck'
    kittiwake sub 'truck == "T7"' --since 24h
    kittiwake sub 'exists temp then when temp > 8 lasting 10m per truck' --since 7d --before now
    kittiwake sub 'near(lat, lon, $lat, $lon, 500) and no2 > $limit' --context limit=40 --context-from gps.pipe
    kittiwake sub 'no2 > 40' --durable --client-id lab --expires 1d >> high.jsonl
    kittiwake sub 'exists truck' --group billing --per truck --durable

    With --durable, a reading is acknowledged after its line has been written and flushed. The same command resumes the
    session. A command with other filters or another policy is refused until --end-session has deleted the session.

    A FILTER may have a rule after `then`, which emits selected readings or events instead of every match; see
    docs/reference/rules.md. An event is printed as {"what", "per", "at", "since", "attributes"}.

    With --envelope, each line is {"publisher", "sequence", "time", "filters", "attributes"}. "sequence" is the
    publisher's sequence number, "time" is when the cluster accepted the reading (Unix seconds), and "filters" lists the
    zero-based positions of the matching filters. The output of a rule also has "what", "per", "at", "since", "rank" and
    "number".
    """
    if group is None and (per is not None or partitions is not None):
        raise click.UsageError("--per and --partitions need --group")
    if group is not None and len(filters) > 1:
        raise click.UsageError(f"a group has one FILTER: combine the filters with `or`{_quotes_hint(filters)}")
    if (durable or end_session) and client.client_id is None and group is None:
        raise click.UsageError("--durable and --end-session need --client-id, which names the session, or --group")
    if expires is not None and not durable:
        raise click.UsageError("--expires needs --durable")
    if end_session:
        run(lambda _: _end_session(client) if group is None else _delete_group(client, group))
        return
    session: dict[str, Any] = {"durable": True, "manual_ack": True, "expires": expires} if durable else {}
    if group is not None:
        session |= {"group": group, "per": per, "partitions": partitions, "manual_ack": True}
    filters = filters or ("true",)
    for text in filters:
        try:
            filter_in_any_context(read_subscription(text)[0])
            if context_from is None:
                check_names(text, context)
        except FilterError as error:
            if error.limit is None:  # limits are configurable, so leave them to the cluster
                raise CommandFailure(show_filter_error(text, error) + _quotes_hint(filters)) from error
    try:
        filters = tuple(filter_text(text, past) for text in filters)
    except FilterError as error:
        raise CommandFailure(error.reason) from error
    if durable and len(set(filters)) < len(filters):
        raise CommandFailure("with --durable, give each FILTER only once")
    if len(filters) > 1 and any(map(has_past, filters)):
        raise CommandFailure("stored readings are read for one FILTER: combine the filters with `or`")
    try:
        policy_of(policy)
    except PolicyError as error:
        if error.limit is None:
            raise CommandFailure(str(error)) from error
    dropped: dict[str, int] = {}
    try:
        run(
            lambda _: _subscribe(
                filters, client, policy, initial, limit, envelope, wake, dropped, context, context_from, session
            )
        )
    except Interrupted:
        pass
    finally:
        for reason, count in dropped.items():
            lost = "gaps in the stored past" if reason == "incomplete" else f"readings dropped by the cluster: {reason}"
            click.echo(f"{count:,} {lost}", err=True)


def _quotes_hint(filters: tuple[str, ...]) -> str:
    """Return a hint about quoting if the shell seems to have split the filter, or treated `> 40` as a redirection."""
    whole = " ".join(filters)
    if len(filters) > 1:
        with contextlib.suppress(FilterError):
            filter_in_any_context(read_subscription(whole)[0])
            return f"\nquotes keep a filter together: kittiwake sub {shlex.quote(whole)}"
    elif whole.isidentifier():
        return f"\nwithout quotes the shell takes < and > for itself: kittiwake sub '{whole} > 40'"
    return ""


async def _subscribe(
    filters: tuple[str, ...],
    options: ClientOptions,
    policy: Policy,
    initial: Literal["none", "valid"],
    limit: int | None,
    envelope: bool,
    wake: bool,
    dropped: dict[str, int],
    context: Context,
    context_from: IO[bytes] | None,
    session: dict[str, Any],
) -> None:
    explaining: asyncio.Task[None] | None = None
    following: asyncio.Task[None] | None = None
    encode = msgspec.json.Encoder().encode
    silent = set(range(len(filters)))
    """Positions of the filters that have not matched yet."""
    left = limit if limit is not None else sys.maxsize
    is_member = "group" in session
    async with connected(options, burst=not is_member, **({} if is_member else session)) as client:
        if session and client.held:  # the durable session has subscriptions from an earlier run
            _check_same_subscriptions(client, filters, policy if wake else policy + PASSIVE)
            initial = "none"  # "valid" would open the subscriptions a second time
        if client.durable:
            click.echo(f"{'resuming the' if client.resumed else 'new'} durable session {client.client_id}", err=True)
        try:
            if context:
                await client.set_context(context)
            stream: Stream
            if is_member:
                member = await client.subscribe(filters[0], policy=policy, initial=initial, wakes=wake, **session)
                stream, ids = member, [member.id]
            else:
                several = await client.subscribe_many(filters, policy=policy, initial=initial, wakes=wake)
                stream, ids = several, list(several.ids)
            places = {number: place for place, number in enumerate(ids)}  # filter positions by subscription id
            click.echo("subscribed", err=True)
            explaining = (
                asyncio.create_task(_explain_silence(client, ids, filters, silent))
                if _has_reader() and not is_member
                else None
            )
            if context_from is not None:
                names = {name for text in filters for name in names_in(text)}
                following = asyncio.create_task(follow_context(client, context_from, names))

            def line_of(one: Notification) -> bytes:
                if silent:
                    silent.difference_update(places[id] for id in one.subscription_ids)
                if envelope:
                    return encode(_enveloped(one, places)) + b"\n"
                return encode(one.attributes if one.what in READINGS else _event(one)) + b"\n"

            if session:
                await _print_and_acknowledge(stream, line_of, left)
            else:
                await _print(stream, line_of, left, blocks=policy == "block" and not has_past(filters[0]))
        finally:
            for task in filter(None, (explaining, following)):
                task.cancel()
            dropped.update(client.dropped)


async def _print(stream: Stream, line_of: Callable[[Notification], bytes], left: int, *, blocks: bool) -> None:
    """Print up to `left` lines. Read only what stdout takes at once, because the broker counts reads as progress."""
    pace = OutputPace(sys.stdout.buffer)

    async def print_bytes(size: int) -> bool:
        nonlocal left
        lines = []
        async for one in stream:
            lines.append(line := line_of(one))
            left, size = left - 1, size - len(line)
            if size <= 0 or not left or not stream.pending:
                break
        data = b"".join(lines)
        pace.wrote(len(data))
        while data:
            # Write in a thread, so that the client still answers pings while stdout is blocked.
            data = data[await asyncio.to_thread(_write, data) :]
        return bool(lines)

    def may_wait() -> bool:
        return blocks and left > UNPACED_LINES and not stream.closed

    while left:
        try:
            size = await pace.next_bytes(may_wait)
        except asyncio.CancelledError:
            if stream.pending and (size := pace.free_bytes()) > 0:  # the reader may only start after the signal
                await print_bytes(size)
            raise
        if not await print_bytes(size):
            return


async def _print_and_acknowledge(stream: Stream, line_of: Callable[[Notification], bytes], left: int) -> None:
    """Print up to `left` lines. Acknowledging after the write means that a crash can repeat a line, but loses none."""
    while left and (unwritten := deque(await stream.take(min(left, BATCH)))):
        left -= len(unwritten)
        data = b"".join(map(line_of, unwritten))
        while data:
            size = await asyncio.to_thread(_write, data)
            await _acknowledge([unwritten.popleft() for _ in range(data.count(b"\n", 0, size))])
            data = data[size:]


def _check_same_subscriptions(client: Client, filters: Sequence[str], policy: str) -> None:
    """Raise CommandFailure unless the durable session has exactly these subscriptions, so that all are resumed."""
    held = [(without_start(text), kept) for text, kept in client._protocol.left_behind.values()]
    if sorted(held) != sorted((without_start(text), policy) for text in filters):
        listed = "".join(
            f"\n  {shlex.quote(text)} --policy {kept.replace(PASSIVE, ' --no-wake')}" for text, kept in held
        )
        raise CommandFailure(
            f"the durable session {client.client_id} has other subscriptions:{listed}\n"
            "repeat those to resume it, choose another --client-id, or delete it and its queue with --end-session"
        )


async def _acknowledge(notifications: Sequence[Notification]) -> None:
    # The client logs a lost session, and the stream raises the error that has ended the client.
    for one in notifications:
        with contextlib.suppress(KittiwakeError):
            await one.ack()


async def _end_session(options: ClientOptions) -> None:
    async with connected(options, durable=True) as client:
        await client.close(end_session=True)
    click.echo(f"{'deleted the' if client.resumed else 'there is no'} durable session {client.client_id}", err=True)


async def _delete_group(options: ClientOptions, group: str) -> None:
    async with connected(options) as client:
        has_existed = await client.delete_group(group)
    click.echo(f"{'deleted the' if has_existed else 'there is no'} group {group}", err=True)


def _has_reader() -> bool:
    return sys.stderr.isatty()


async def _explain_silence(
    client: Client, ids: Sequence[int], filters: Sequence[str], silent: AbstractSet[int]
) -> None:
    """Tell the user why a filter has not matched anything yet.

    The filters are checked periodically. A filter that cannot match is reported only once.
    """
    explained: set[int] = set()
    has_reported_no_readings = False
    delay_s = SILENT_S
    while silent - explained:
        await asyncio.sleep(delay_s)
        delay_s = min(2 * delay_s, SILENT_S_MAX)
        for place in sorted(silent - explained):
            try:
                fit = await client.fit(ids[place])
            except KittiwakeError:
                return  # a lost connection is reported elsewhere
            if not fit.readings and not has_reported_no_readings:
                has_reported_no_readings = True
                click.echo("nothing yet: no reading has been published", err=True)
            if not fit.possible:
                explained.add(place)
                which = f" of {filters[place]}" if len(filters) > 1 else ""
                click.echo(f"nothing yet{which}: {fit}".replace("\n", "; "), err=True)


def _enveloped(notification: Notification, places: dict[int, int]) -> dict[str, object]:
    envelope: dict[str, object] = {
        "publisher": notification.publisher,
        "sequence": notification.sequence,
        "time": notification.time,
        "filters": sorted(places[number] for number in notification.subscription_ids if number in places),
        "attributes": notification.attributes,
    }
    if notification.number:  # only a rule's results are numbered
        facts = {name: getattr(notification, name) for name in ("what", "per", "at", "since", "rank", "number")}
        envelope |= {name: value for name, value in facts.items() if value is not None}
    return envelope


def _event(notification: Notification) -> dict[str, object]:
    facts = {name: getattr(notification, name) for name in ("what", "per", "at", "since")}
    return {name: value for name, value in facts.items() if value is not None} | {"attributes": notification.attributes}


def _write(data: bytes) -> int:
    """Write whole lines until WRITE_S has passed, so that a slow reader's progress shows, and return their size."""
    stream, size, deadline_s = sys.stdout.buffer, 0, time.monotonic() + WRITE_S
    while size < len(data) and time.monotonic() < deadline_s:
        start, size = size, data.rfind(b"\n", size, size + PAGE_BYTES) + 1 or data.index(b"\n", size) + 1
        stream.write(data[start:size])
        stream.flush()
    return size
