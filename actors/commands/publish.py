"""`kittiwake pub`: readings as arguments, or JSON lines from stdin, to the cluster."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from typing import IO, cast

import click

from actors.commands.connecting import connected
from actors.commands.duration import DurationType
from actors.commands.failures import Interrupted
from actors.commands.key_template import key_of
from actors.commands.options import ClientOptions, acknowledge_option, client_options, plural
from actors.commands.publishing import publish_all
from actors.commands.running import run
from cluster.client import Acknowledge, Client
from cluster.errors import RejectedError
from cluster.readings.source import Publication
from cluster.readings.tabular import LINE_BYTES_MAX, parse_json_line
from cluster.readings.values import ValueRefused

CHUNK_BYTES = 256 * 1024
CHUNKS_AHEAD = 4
EXAMPLE = '{"station": "roof", "no2": 45}'


@dataclass(slots=True)
class LineCounts:
    """What became of the lines.

    unit:  what they are called: `line`, or `reading` where they are arguments.
    line:  the number of the last one handed to the client. lists: attributes that were left out, as they are lists.
    """

    unit: str = "line"
    line: int = 0
    handed: int = 0
    bad: int = 0
    refused_here: int = 0
    lists: int = 0


@click.command(short_help="Publish a reading, or JSON lines from stdin.")
@click.argument("readings", metavar="[READING]...", nargs=-1)
@client_options
@acknowledge_option
@click.option(
    "--valid-for",
    type=DurationType(),
    metavar="DURATION",
    default=0.0,
    help="Also give the readings to later subscribers that ask for what is valid: for so long (600, 10m, 2d), or "
    "`inf` for until they are unpublished.",
)
@click.option(
    "--key",
    metavar="KEY",
    help="With --valid-for: each reading replaces the valid one with the same key, whoever published that. {NAME} in "
    "it stands for an attribute of the reading: station-{station}.",
)
@click.pass_context
def pub(
    ctx: click.Context,
    readings: tuple[str, ...],
    client: ClientOptions,
    ack: Acknowledge,
    valid_for: float,
    key: str | None,
) -> None:
    """Publish each READING, a JSON object; without one those from stdin, one a line, as they come.

    Values are booleans, numbers, strings and null; nested objects are flattened with dots, lists are left out. A line
    that cannot be published is reported with its number, the others go on; the counts are printed at the end. Both go
    to stderr. Exit code 1 if a line was bad or a reading refused.

    \b
    kittiwake pub '{"station": "roof", "no2": 45}'
    echo '{"station": "Pza. de Espana", "no2": 45.0}' | kittiwake pub
    tail -f readings.jsonl | kittiwake pub --client-id roof --url kittiwake://broker:7400
    """
    if key is not None and not valid_for:
        raise click.UsageError("--key replaces a valid reading, so it needs --valid-for, such as 1h or inf")
    given = list(enumerate((reading.encode("utf-8", "surrogateescape") for reading in readings), 1))
    counts = LineCounts("reading" if given else "line")
    rejected = 0
    interrupted: Interrupted | None = None

    async def publish(_: object) -> None:
        nonlocal rejected
        async with connected(client) as connection:
            if not given and sys.stdin.isatty() and sys.stderr.isatty():
                click.echo(f"type readings, one a line, such as {EXAMPLE}; Ctrl-D ends it", err=True)
            try:
                async for lines in _once(given) if given else read_lines(sys.stdin.buffer):
                    if key is not None:
                        rejected += await _publish_with_keys(connection, lines, counts, ack, valid_for, key)
                        continue
                    # Per chunk, not one publish_many over all: it says which line is refused, at the cost of one
                    # round trip for 256 kB.
                    parsed = _parse(lines, counts)
                    await publish_all(connection, parsed, ack, lambda error: _refused(counts, error), valid_for)
            finally:
                rejected = max(rejected, connection.rejected)

    try:
        run(publish)
    except Interrupted as error:
        interrupted = error
    published = counts.handed - counts.refused_here - rejected
    if counts.lists:
        click.echo(f"{plural(counts.lists, 'attribute')} left out, as only scalars and objects are published", err=True)
    failed = counts.bad + counts.refused_here + rejected
    rest = f", {counts.refused_here + rejected:,} refused, {plural(counts.bad, f'bad {counts.unit}')}"
    click.echo(f"{plural(published, 'reading')} published{'' if given and not failed else rest}", err=True)
    if given and counts.bad:
        click.echo(_spelling_hint(readings), err=True)
    if interrupted is not None:
        raise interrupted
    ctx.exit(1 if failed else 0)


async def _publish_with_keys(
    client: Client, lines: list[tuple[int, bytes]], counts: LineCounts, ack: Acknowledge, valid_for: float, key: str
) -> int:
    """Publish the lines in their order, without waiting for each; return how many the cluster has refused."""

    async def is_refused(number: int, reading: Publication) -> bool:
        try:
            await client.publish(reading, ack=ack, valid_for=valid_for, key=key_of(key, reading))
        except RejectedError as error:
            click.echo(f"{counts.unit} {number}: {error}", err=True)
            counts.refused_here += error.sequence is None
            return error.sequence is not None
        return False

    return sum(await asyncio.gather(*(is_refused(counts.line, reading) for reading in _parse(lines, counts))))


def _spelling_hint(readings: tuple[str, ...]) -> str:
    """Return how to publish what is in files, where such are named, or how a reading is written."""
    file = next((reading for reading in readings if os.path.exists(reading)), None)
    if file is not None:
        return f"{file} is a file or folder; its readings are published by: kittiwake replay {shlex.quote(file)}"
    return f"a reading is a JSON object in single quotes: kittiwake pub '{EXAMPLE}'"


def _parse(lines: list[tuple[int, bytes]], counts: LineCounts) -> Iterator[Publication]:
    for number, line in lines:
        if line.isspace() or not line:
            continue
        try:
            if len(line) > LINE_BYTES_MAX:
                raise ValueRefused(f"longer than {LINE_BYTES_MAX} bytes")
            lists: list[str] = []
            publication = parse_json_line(line, lists)
            counts.lists += len(lists)
        except ValueRefused as error:
            counts.bad += 1
            click.echo(f"{counts.unit} {number}: {error}", err=True)
            continue
        counts.line = number
        counts.handed += 1
        yield publication


def _refused(counts: LineCounts, error: RejectedError) -> None:
    if error.sequence is None:
        counts.refused_here += 1
        click.echo(f"{counts.unit} {counts.line}: {error}", err=True)
    else:
        click.echo(f"before {counts.unit} {counts.line + 1}: {error}", err=True)


async def _once(lines: list[tuple[int, bytes]]) -> AsyncIterator[list[tuple[int, bytes]]]:
    yield lines


async def read_lines(stream: IO[bytes]) -> AsyncIterator[list[tuple[int, bytes]]]:
    """Yield the stream's lines with their numbers, from 1, in lists of what is there at the moment.

    A thread reads, since files, pipes and terminals cannot all be waited for otherwise; at most CHUNKS_AHEAD chunks
    ahead. It is a daemon: blocked in a read, it does not keep the process. It reads the descriptor itself, since the
    interpreter cannot end while a thread is within a buffered read of a terminal.
    """
    loop = asyncio.get_running_loop()
    chunks: asyncio.Queue[bytes] = asyncio.Queue()
    room = threading.Semaphore(CHUNKS_AHEAD)
    read = _reader(stream)

    def pump() -> None:
        chunk = b"-"
        while chunk:
            room.acquire()
            try:
                chunk = read(CHUNK_BYTES)
            except (OSError, ValueError):
                chunk = b""
            try:
                loop.call_soon_threadsafe(chunks.put_nowait, chunk)
            except RuntimeError:
                return  # the loop has ended

    threading.Thread(target=pump, name="stdin", daemon=True).start()
    number = 0
    rest = b""
    while chunk := await chunks.get():
        room.release()
        *complete, rest = (rest + chunk).split(b"\n")
        rest = rest[: LINE_BYTES_MAX + 1]  # the line is too long already, whatever follows
        if complete:
            yield list(enumerate(complete, number + 1))
            number += len(complete)
    if rest:
        yield [(number + 1, rest)]


def _reader(stream: IO[bytes]) -> Callable[[int], bytes]:
    """Return what reads as much as is there, at most so many bytes."""
    try:
        descriptor = stream.fileno()
    except (OSError, ValueError):  # it is no file
        return cast("Callable[[int], bytes]", getattr(stream, "read1", stream.read))
    return lambda size: os.read(descriptor, size)
