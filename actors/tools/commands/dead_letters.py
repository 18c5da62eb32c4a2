"""`kittiwake dead-letters`: lists the notifications that durable sessions gave up on, and queues them again."""

import click
import msgspec

from actors.broker.clients.dead_letters import groups_in, letters_of, obstacles_in, resend_letters
from actors.tools.commands.choosing import chosen_config
from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.options import cluster_option
from actors.tools.commands.running import run
from cluster.helpers.quantities import plural
from cluster.wire.content import take_content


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
    except msgspec.DecodeError, LookupError, TypeError, AttributeError:
        return line
    if content is None:
        return line
    try:
        letter["payload"] = content.payload.decode()
    except UnicodeDecodeError:
        letter["payload_base64"] = content.payload
    return msgspec.json.encode(letter)


@dead_letters.command("list", short_help="Print the dead letters as JSON lines.")
@click.argument("client", required=False)
@cluster_option
def list_letters(client: str | None, config_path: str | None) -> None:
    """Print the dead letters that have not been resent, as JSON lines. The cluster need not be running.

    CLIENT is a client id, a sink or a worker group. An MQTT message has its `payload` too, or `payload_base64`.

    \b
    kittiwake dead-letters list chat
    """
    print_letters(config_path, client=client)


@dead_letters.command(short_help="Deliver a client's dead letters again.")
@click.argument("client")
@cluster_option
def resend(client: str, config_path: str | None) -> None:
    """Append the dead letters of CLIENT, a client id, a sink or a worker group, to the queue of its durable session.

    Name a user's group as USER/NAME. No other subscriber receives them, and the user's current permission applies.
    Exit code 1 if some remain.

    \b
    kittiwake dead-letters resend chat
    """
    from actors.broker.clients.admin_client import open_admin

    config = chosen_config(config_path)
    lines = list(letters_of(config, None, client))
    if len(groups := groups_in(lines)) > 1:
        click.echo(f"warning: resending to each of {', '.join(groups)}; name one to select it", err=True)
    elif not lines:
        click.echo(f"warning: {client} has no dead letters; `kittiwake dead-letters list` shows all", err=True)
    outcomes = run(lambda _: resend_letters(open_admin(config), lines))
    click.echo(f"resent {plural(outcomes['resent'], 'dead letter')} of {client}")
    if obstacles := obstacles_in(outcomes):
        raise CommandFailure("\n".join(obstacles))
