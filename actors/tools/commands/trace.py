"""`kittiwake trace`: prints what one client sends and receives."""

import asyncio
import json
import secrets
import time
from typing import TYPE_CHECKING, Any

import click

from actors.broker.process.logs import timestamp
from actors.tools.commands.duration import DurationType
from actors.tools.commands.options import cluster_option
from actors.tools.commands.scale import ask
from cluster.errors import KittiwakeError

if TYPE_CHECKING:
    from cluster.admin import Admin

POLL_S = 0.25
WAIT_LIMIT_S = 30.0
"""How long the trace waits for an unreachable coordinator or connection point."""


@click.command(short_help="Print what one client sends and receives.")
@click.argument("client_id")
@click.option("--for", "seconds", type=DurationType(), help="Stop after this time. Default: at Ctrl-C.")
@click.option("--json", "as_json", is_flag=True, help="Print each entry as a JSON object on one line.")
@cluster_option
def trace(client_id: str, seconds: float | None, as_json: bool, config_path: str | None) -> None:
    """Print the logins, publications, subscriptions, notifications and refusals of the client CLIENT_ID.

    The id may omit the prefix USER/. The client need not be connected yet, and is followed when it reconnects.
    Passwords and tokens are never shown.

    \b
    kittiwake trace truck-7
    kittiwake trace acme/dashboard --for 5m --json
    """

    if not 1 <= len(client_id.encode(errors="replace")) <= 1000 or not client_id.isprintable():
        raise click.BadParameter("expected 1 to 1,000 bytes of printable text", param_hint="CLIENT_ID")
    ask(config_path, lambda admin: follow(admin, client_id, seconds, as_json))


async def follow(admin: Admin, client_id: str, seconds: float | None, as_json: bool) -> None:
    """Poll and print the trace. Raises KittiwakeError if it is refused, or if the cluster stays unreachable."""
    key, begun_s = secrets.token_hex(8), time.monotonic()
    heard_s: float | None = None  # the time of the last answer
    gap = ""  # why entries may be missing now
    while True:
        former_gap = gap
        try:
            document = await admin.trace(key, client_id)
        except KittiwakeError as error:
            if heard_s is None or time.monotonic() - heard_s > WAIT_LIMIT_S:
                raise
            gap = str(error)
        else:
            if document["refused"]:
                raise KittiwakeError(document["refused"])
            if heard_s is None:
                state = "" if document["entries"] else ", which is not connected"
                click.echo(f"kittiwake: tracing {client_id!r}{state}", err=True)
            heard_s = time.monotonic()
            gap = f"no answer from {', '.join(document['missing'])}" if document["missing"] else ""
            for entry in document["entries"]:
                click.echo(_line(entry, as_json))
            if document["omitted"]:
                click.echo(f"kittiwake: {document['omitted']} entries were omitted, to limit the rate", err=True)
        if gap and gap != former_gap:
            click.echo(f"kittiwake: entries may be missing: {gap}", err=True)
        if seconds is not None and time.monotonic() - begun_s >= seconds:
            return
        await asyncio.sleep(POLL_S)


def _line(entry: dict[str, Any], as_json: bool) -> str:
    fields = {"time": timestamp(entry.pop("time_us") / 1e6), **entry}
    if as_json:
        return json.dumps(fields)
    text = "{time} {client_id} {event:12} {detail}".format(**fields)
    return "".join(one if one.isprintable() else "?" for one in text)
