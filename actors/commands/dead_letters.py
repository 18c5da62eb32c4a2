"""`kittiwake dead-letters`: lists the notifications that durable sessions gave up on, and queues them again."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING

import click
import msgspec

from actors.commands.choosing import chosen_config
from actors.commands.failures import CommandFailure
from actors.commands.options import cluster_option, plural
from actors.commands.running import run
from cluster.config import Config
from cluster.config.sinks import sink_of
from cluster.wire.content import take_content
from cluster.wire.dead_letters import Letter, pending_letters

if TYPE_CHECKING:
    from cluster.admin import Admin

REQUEST_BYTES = 256 << 10
OBSTACLES = {
    "no_session": "the durable session has ended, or its connection point is down",
    "unsubscribed": "their subscription is closed",
    "not_permitted": "the user may no longer receive them",
    "queue_full": "the session's queue is half full; try again later",
    "moving": "the session is moving to another connection point; try again",
}


@click.group("dead-letters", short_help="List and resend undeliverable notifications.")
def dead_letters() -> None:
    """Work with dead letters: the notifications that a durable client or a sink rejected or never acknowledged.

    \b
    kittiwake dead-letters list
    kittiwake dead-letters resend chat
    """


def print_letters(config_path: str | None, slot: int | None = None, client: str | None = None) -> None:
    for line in letters_of(chosen_config(config_path), slot, client):
        click.echo(_readable(line))


def _readable(line: bytes) -> bytes:
    """Replace the attributes in which a letter stores an MQTT payload by `payload`, or `payload_base64`."""
    try:
        letter = msgspec.json.decode(line)
        content = take_content(letter["attributes"])
    except (msgspec.DecodeError, LookupError, TypeError, AttributeError):
        return line
    if content is None:
        return line
    try:
        letter["payload"] = content.payload.decode()
    except UnicodeDecodeError:
        letter["payload_base64"] = content.payload
    return msgspec.json.encode(letter)


def letters_of(
    config: Config, slot: int | None = None, client: str | None = None, *, sink: str | None = None
) -> Iterator[bytes]:
    """Yield the dead letters that have not been resent. `client` is a client id or a sink, and `sink` only a sink."""
    from actors.storage.session_stores import read_dead_letters

    lines = list(pending_letters(read_dead_letters(config)))  # another connection point may have resent a letter
    if slot is not None:
        pending = set(lines)
        lines = [line for line in read_dead_letters(config, slot) if line in pending]
    for line in lines:
        client_id = ""
        with contextlib.suppress(msgspec.DecodeError):
            client_id = msgspec.json.decode(line, type=Letter).client_id
        if client in (None, client_id or None, sink_of(client_id)) and sink in (None, sink_of(client_id)):
            yield line


@dead_letters.command("list", short_help="Print the dead letters as JSON lines.")
@click.argument("client", required=False)
@cluster_option
def list_letters(client: str | None, config_path: str | None) -> None:
    """Print the dead letters that have not been resent, as JSON lines. The cluster need not be running.

    CLIENT is a client id or the name of a sink. An MQTT message has its `payload` too, or `payload_base64`.

    \b
    kittiwake dead-letters list chat
    """
    print_letters(config_path, client=client)


@dead_letters.command(short_help="Deliver a client's dead letters again.")
@click.argument("client")
@cluster_option
def resend(client: str, config_path: str | None) -> None:
    """Append the dead letters of CLIENT, a client id or the name of a sink, to the queue of its durable session.

    No other subscriber receives them, and the user's current permission applies. Exit code 1 if some remain.

    \b
    kittiwake dead-letters resend chat
    """
    from actors.commands.admin_client import open_admin

    config = chosen_config(config_path)
    lines = list(letters_of(config, None, client))
    outcomes = run(lambda _: resend_letters(open_admin(config), lines))
    click.echo(f"resent {plural(outcomes['resent'], 'dead letter')} of {client}")
    if obstacles := obstacles_in(outcomes):
        raise CommandFailure("\n".join(obstacles))


def obstacles_in(outcomes: Counter[str]) -> list[str]:
    return [f"{outcomes[key]:,} not resent: {text}" for key, text in OBSTACLES.items() if outcomes[key] > 0]


async def resend_letters(admin: Admin, lines: list[bytes]) -> Counter[str]:
    """Queue dead letters again, and count those that were `resent` and those that met each of the OBSTACLES."""
    outcomes: Counter[str] = Counter()
    first = size = 0
    for end, line in enumerate(lines, 1):
        size += len(line)
        if size >= REQUEST_BYTES or end == len(lines):
            outcomes.update(await admin.resend(lines[first:end]))
            first, size = end, 0
            if outcomes["queue_full"]:  # stop, so that later letters do not overtake these
                outcomes["queue_full"] += len(lines) - end
                break
    outcomes["no_session"] = len(lines) - outcomes.total()
    return outcomes
