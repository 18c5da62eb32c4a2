"""`kittiwake clients`: lists clients and offline sessions, disconnects a client, and deletes sessions."""

import json
import sys
from typing import TYPE_CHECKING, Any

import click

from actors.broker.monitoring.text_table import aligned
from actors.tools.commands.choosing import chosen_config
from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.options import cluster_option, json_option
from actors.tools.commands.running import run
from actors.tools.commands.scale import ask
from cluster.helpers.quantities import plural

if TYPE_CHECKING:
    from cluster.messages.documents import DeletedSessions


class _ListsByDefault(click.Group):
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        has_no_command = not args or (args[0].startswith("-") and args[0] not in ctx.help_option_names)
        return super().parse_args(ctx, ["list", *args] if has_no_command and not ctx.resilient_parsing else args)


@click.group(cls=_ListsByDefault, short_help="List and disconnect clients, and delete their sessions.")
def clients() -> None:
    """List and disconnect clients, and delete their sessions. Without a command, list them.

    In a cluster with users, a client id begins with USER/, as the list shows it.

    \b
    kittiwake clients
    kittiwake clients disconnect fleet/truck-7
    kittiwake clients delete --prefix fleet/old-
    """


@clients.command("list", short_help="List and search clients and offline sessions.")
@click.argument("text", default="")
@click.option("--prefix", default="", metavar="TEXT", help="Only the clients whose id begins with this.")
@click.option("--connected/--offline", default=None, help="Only connected clients, or only offline sessions.")
@click.option("--order", type=click.Choice(["name", "waiting", "dropped"]), default="name", help="Default: name.")
@click.option("--top", default=100, show_default=True, type=click.IntRange(1, 1000), help="Clients to show.")
@json_option
@cluster_option
def list_clients(
    text: str, prefix: str, connected: bool | None, order: str, top: int, as_json: bool, config_path: str | None
) -> None:
    """List the clients and offline sessions whose id or IP address contains TEXT, in upper or lower case.

    \b
    kittiwake clients list truck
    kittiwake clients list --offline --order waiting
    """
    found = ask(config_path, lambda admin: admin.clients(prefix, order, top, search=text, connected=connected))
    if as_json:
        click.echo(json.dumps(found, indent=2))
    else:
        heading = "CLIENT", "STATE", "SESSION", "ADDRESS", "SUBSCRIPTIONS", "WAITING", "DROPPED"
        if rows := [_row(one) for one in found["clients"]]:
            click.echo("\n".join(aligned([heading, *rows], numbers_from=4)))
        click.echo(f"{f'the first {len(rows)} of ' * (len(rows) < found['total'])}{plural(found['total'], 'client')}")
    if found["missing"]:
        raise CommandFailure(f"the clients of {', '.join(found['missing'])} are missing: no answer")


def _row(one: dict[str, Any]) -> tuple[str, ...]:
    state = "connected" if one["connected"] else "offline"
    session = one.get("service") or ("durable" if one["durable"] else "clean")
    numbers = (f"{one[key]:,}" for key in ("subscriptions", "waiting", "dropped"))
    return _printable(one["client_id"]), state, session, one["address"] or "-", *numbers


def _printable(client_id: str) -> str:
    return client_id if client_id.isprintable() else repr(client_id)


@clients.command(short_help="End a client's connection.")
@click.argument("client_id")
@cluster_option
def disconnect(client_id: str, config_path: str | None) -> None:
    """End the connection of CLIENT_ID as if it had been lost: its will is published, and a durable session stays.

    The client may connect again. To keep it out, use `kittiwake user disable`. Exit code 1 if it is not connected.

    \b
    kittiwake clients disconnect fleet/truck-7
    """
    if not ask(config_path, lambda admin: admin.disconnect(client_id)):
        raise CommandFailure(f"no client {client_id!r} is connected; `kittiwake clients list TEXT` searches the ids")
    click.echo(f"disconnected {_printable(client_id)}")


@clients.command(short_help="Delete one session, or all with a prefix.")
@click.argument("client_id", required=False)
@click.option("--prefix", metavar="TEXT", help="Delete all sessions whose client id begins with this.")
@click.option("--offline", is_flag=True, help="With --prefix: keep the sessions of connected clients.")
@click.option(
    "--yes", is_flag=True, help="With --prefix: do not ask. Without a terminal, nothing is deleted otherwise."
)
@cluster_option
def delete(client_id: str | None, prefix: str | None, offline: bool, yes: bool, config_path: str | None) -> None:
    """Delete the session of CLIENT_ID, with its subscriptions and unread notifications, and disconnect its client.

    With --prefix, first show what would be deleted, ask, and then delete no other session. A prefix never selects the
    sessions of sinks, conditions, worker groups, links or the cluster itself. Exit code 1 if nothing is deleted.

    \b
    kittiwake clients delete fleet/truck-7
    kittiwake clients delete --prefix fleet/old- --offline
    """
    from actors.broker.clients.admin_client import open_admin

    if bool(client_id) == bool(prefix) or (offline and not prefix):
        raise click.UsageError("expected either CLIENT_ID, or --prefix with some text and optionally --offline")
    if client_id:
        unread = ask(config_path, lambda admin: admin.delete_session(client_id))
        if unread is None:
            raise CommandFailure(f"there is no session {client_id!r}; `kittiwake clients list TEXT` searches the ids")
        click.echo(f"deleted {_printable(client_id)}, with {plural(unread, 'unread notification')}")
        return
    assert prefix, "checked above"
    admin = open_admin(chosen_config(config_path))  # once, so that the preview and the deletion reach the same cluster
    found = run(lambda _: admin.delete_sessions(prefix, offline=offline, preview=True))
    if found["internal"]:
        click.echo(f"keeping {plural(found['internal'], 'session')} of sinks, conditions, groups, links or the cluster")
    if not found["sessions"]:
        raise CommandFailure(f"no session to delete has an id that begins with {prefix!r}")
    click.echo(f"this deletes {_amount(found)}, and disconnects {plural(found['connected'], 'client')}:")
    more = found["sessions"] - len(found["examples"])
    click.echo(
        "\n".join(f"  {one}" for one in [*map(_printable, found["examples"]), *[f"and {more:,} more"] * (more > 0)])
    )
    if not yes and not sys.stdin.isatty():
        raise CommandFailure("nothing was deleted; repeat the command with --yes")
    if not yes:
        click.confirm("Delete them?", abort=True, err=True)
    deleted = run(lambda _: admin.delete_sessions(prefix, offline=offline, only=found["client_ids"]))
    if left := found["sessions"] - deleted["sessions"]:
        click.echo(f"skipped {plural(left, 'session')} that had ended{' or connected' * offline} meanwhile")
    if not deleted["sessions"]:
        raise CommandFailure("nothing was deleted")
    click.echo(f"deleted {_amount(deleted)}")


def _amount(result: DeletedSessions) -> str:
    return f"{plural(result['sessions'], 'session')} with {plural(result['unread'], 'unread notification')}"
