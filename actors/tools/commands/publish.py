"""`kittiwake pub`: publishes readings given as arguments, or as JSON lines on stdin."""

import asyncio
import os
import shlex
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from typing import IO, cast

import click

from actors.broker.clients.publishing import publish_all
from actors.tools.commands.connecting import connected
from actors.tools.commands.duration import DurationType
from actors.tools.commands.failures import Interrupted
from actors.tools.commands.options import ClientOptions, acknowledge_option, client_options
from actors.tools.commands.running import run
from cluster.client import Acknowledge, Client
from cluster.errors import RejectedError
from cluster.helpers.quantities import plural
from cluster.helpers.text_files import EncodingError, decode_line
from cluster.readings.contents import LINE_BYTES_MAX
from cluster.readings.json_lines import readings_in_line
from cluster.readings.key_template import key_of
from cluster.readings.source import Publication
from cluster.readings.values import ValueRefused

CHUNK_BYTES = 256 * 1024
ENCODING_REMEDY = "convert the input to UTF-8, or publish it with `kittiwake replay - --encoding NAME`"
CHUNKS_AHEAD = 4
EXAMPLE = '{"station": "roof", "no2": 45}'


@dataclass(slots=True)
class LineCounts:
    unit: str = "line"
    """The word for one input in messages: `line`, or `reading` for arguments."""
    line: int = 0
    """Number of the last input line passed to the client for publishing."""
    handed: int = 0  # readings passed to the client
    bad: int = 0  # lines that could not be parsed
    refused_here: int = 0  # readings that the client rejected without sending them; their errors have no sequence


@click.command(short_help="Publish a reading, or JSON lines from stdin.")
@click.argument("readings", metavar="[READING]...", nargs=-1)
@client_options
@acknowledge_option
@click.option(
    "--valid-for",
    type=DurationType(),
    metavar="DURATION",
    default=0.0,
    help="Retain the readings for this long (600, 10m, 2d, or `inf` until they are unpublished), for later "
    "subscribers that use --initial valid.",
)
@click.option(
    "--key",
    metavar="KEY",
    help="With --valid-for: each reading replaces the retained one with the same key, from any publisher. {NAME} "
    "is replaced by that attribute's value, as in station-{station}.",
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
    """Publish each READING, a JSON object. Without arguments, publish JSON lines from stdin as they arrive.

    Values may be booleans, numbers, strings or null. Nested objects and lists are flattened with dots, and a list of
    objects or a SenML pack is several readings. A line that cannot be published is reported with its number and
    skipped. Errors and the final counts go to stderr. Exit code 1 if a line was invalid or a reading was refused.

    \b
    kittiwake pub '{"station": "roof", "no2": 45}'
    echo '{"station": "Pza. de Espana", "no2": 45.0}' | kittiwake pub
    tail -f readings.jsonl | kittiwake pub --client-id roof --url kittiwake://broker:7400
    """
    if key is not None and not valid_for:
        raise click.UsageError("--key replaces a valid reading, so it needs --valid-for, such as 1h or inf")
    given = list(enumerate((reading.encode("utf-8", "surrogateescape") for reading in readings), 1))
    counts = LineCounts("reading" if given else "line")
    rejected = 0  # by the cluster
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
                    # Publish chunk by chunk, so that a rejection can be traced to a line number. This costs one round
                    # trip per 256 kB.
                    parsed = _parse(lines, counts)
                    await publish_all(connection, parsed, ack, lambda error: _refused(counts, error), valid_for)
            finally:
                rejected = max(rejected, connection.rejected)

    try:
        run(publish)
    except Interrupted as error:
        interrupted = error
    published = counts.handed - counts.refused_here - rejected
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
    """Publish lines in order, each with a key from the `--key` template. Return how many the cluster rejected."""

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
    """Return a usage hint: `kittiwake replay` if an argument is a file, otherwise the syntax of a reading."""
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
            skipped: list[str] = []
            publications = readings_in_line(decode_line(line, ENCODING_REMEDY), skipped)
        except (ValueRefused, EncodingError) as error:
            counts.bad += 1
            click.echo(f"{counts.unit} {number}: {error}", err=True)
            continue
        counts.line = number
        for text in skipped[:1]:
            click.echo(f"{counts.unit} {number}: {text}", err=True)
        for publication in publications:
            counts.handed += 1
            yield publication


def _refused(counts: LineCounts, error: RejectedError) -> None:
    if error.sequence is None:
        counts.refused_here += 1
        click.echo(f"{counts.unit} {counts.line}: {error.reason}", err=True)
    else:
        click.echo(f"{counts.unit} {counts.line} or an earlier one: {error.reason}", err=True)


async def _once(lines: list[tuple[int, bytes]]) -> AsyncIterator[list[tuple[int, bytes]]]:
    yield lines


async def read_lines(stream: IO[bytes]) -> AsyncIterator[list[tuple[int, bytes]]]:
    """Yield batches of (line number, line) as they become available. Line numbers start at 1.

    A thread reads up to CHUNKS_AHEAD chunks ahead, because asyncio cannot wait on files, pipes and terminals alike. It
    is a daemon thread, so a blocked read does not keep the process alive. It reads the raw file descriptor, because the
    interpreter cannot exit while a thread is inside a buffered read of a terminal.
    """
    loop = asyncio.get_running_loop()
    chunks: asyncio.Queue[bytes] = asyncio.Queue()
    free_slots = threading.Semaphore(CHUNKS_AHEAD)
    read = _reader(stream)

    def pump() -> None:
        chunk = b"-"  # any non-empty value; an empty chunk marks the end of the input
        while chunk:
            free_slots.acquire()
            try:
                chunk = read(CHUNK_BYTES)
            except OSError, ValueError:
                chunk = b""
            try:
                loop.call_soon_threadsafe(chunks.put_nowait, chunk)
            except RuntimeError:
                return  # the event loop is closed

    threading.Thread(target=pump, name="stdin", daemon=True).start()
    number = 0
    rest = b""
    while chunk := await chunks.get():
        free_slots.release()
        *complete, rest = (rest + chunk).split(b"\n")
        rest = rest[: LINE_BYTES_MAX + 1]  # bound memory; the line will be rejected as too long
        if complete:
            yield list(enumerate(complete, number + 1))
            number += len(complete)
    if rest:
        yield [(number + 1, rest)]


def _reader(stream: IO[bytes]) -> Callable[[int], bytes]:
    """Return a function that reads up to n available bytes without waiting for more."""
    try:
        descriptor = stream.fileno()
    except OSError, ValueError:  # the stream has no file descriptor
        return cast("Callable[[int], bytes]", getattr(stream, "read1", stream.read))
    return lambda size: os.read(descriptor, size)
