"""Writes a small output, and runs commands on it."""

import random
from pathlib import Path
from typing import Any

import msgspec
from click.testing import CliRunner

from actors.cli import main
from cluster.config import ClientPort, Config, Layers, OutputSettings
from cluster.messages.matched import Matched, MatchedRun, MatcherHits
from cluster.output.disk import LocalDisk
from cluster.output.manifest import Claim
from cluster.output.rows import Row, Value
from cluster.output.slot_writer import SlotWriter
from cluster.wire.columns import UINT32, pack
from cluster.wire.content import content_attributes
from tests.support.brokers.shells import PATIENT

START_US = 1_499_990_390_000_000


def row(number: int, attributes: dict[str, Value] | None = None) -> Row:
    accepted = START_US + number * 1_000_000
    chosen = {"n": number} if attributes is None else attributes
    published = accepted - 5 if number % 2 else None
    return Row(
        0, 7, f"p{number % 3}", 2**64 - 1, number + 1, published, accepted, accepted + 9, chosen, [4, 5], ["lab"]
    )


def kittiwake(*arguments: object) -> Any:
    return CliRunner().invoke(main, ["output", *map(str, arguments)])


def append(writer, messages):
    """Append (content, attributes) pairs as one record."""
    encoded = [msgspec.msgpack.encode(content_attributes(content, 8192) | rest) for content, rest in messages]
    count, lengths = len(encoded), pack(UINT32, map(len, encoded))
    hits = MatcherHits(pack(UINT32, range(count)), bytes(4 * count), b"", b"", b"", lengths, b"".join(encoded))
    run = MatchedRun("p", 1, writer.next + 1, count, 0, 1_700_000_000_000_000, 0)
    writer.append([Matched(1, count, [run], [hits])], run.time_us)


def write(folder, messages, *, keeps, seals=True):
    """Append (content, attributes) pairs as a new writer of slot 0."""
    disk = LocalDisk(folder)
    writer = SlotWriter(disk, disk, 0, Claim(f"run {random.random()}", 1))
    writer.keep_payloads(keeps)
    append(writer, messages)
    if seals:
        writer.rotate()
        writer.seal_all()
    writer.close()


def settings(directory: Path, **output: Any) -> Config:
    return Config(
        data_directory=str(directory),
        client_port=ClientPort(port=0),
        layers=Layers(exit_points=2),
        timing=PATIENT,
        output=OutputSettings(path="output", segment_age_s=0.3, **output),
    )
