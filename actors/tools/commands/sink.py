"""`kittiwake sink`: shows, tests and reloads the sinks of a cluster."""

import json
import time
from pathlib import Path
from typing import Any

import click
import msgspec

from actors.broker.monitoring.text_table import table
from actors.services.sinks.example import EXAMPLE, send_example
from actors.tools.commands.choosing import chosen_config, file_config, given_file, named
from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.options import cluster_option, json_option
from actors.tools.commands.running import run
from cluster.client.core.attributes import AttributePacker
from cluster.config import Config
from cluster.helpers.quantities import duration_text, plural


@click.group(short_help="Show, test and reload webhooks and other sinks.")
def sink() -> None:
    """Work with the sinks in a cluster's configuration: webhooks, Apprise, Alertmanager, PostgreSQL and Kafka.

    \b
    kittiwake sink list
    kittiwake sink test chat --config cluster.yaml
    kittiwake sink reload --config cluster.yaml
    """


@sink.command("list", short_help="Show each sink's state, backlog and last error.")
@cluster_option
@json_option
def list_sinks(config_path: str | None, as_json: bool) -> None:
    """Show each sink's state, backlog and last error. The counters start with the sink process.

    Exit code 1 if an enabled sink is not running normally.

    \b
    kittiwake sink list --json
    """
    config = chosen_config(config_path)
    _show(run(lambda _: _read_sinks(config)), as_json)


async def _read_sinks(config: Config) -> dict[str, dict[str, Any]]:
    from actors.broker.clients.admin_client import open_admin

    admin = open_admin(config)
    rows: dict[str, dict[str, Any]] = (await admin.sinks())["sinks"]
    for row in rows.values():
        ids = row.get("queues") or ([row["client_id"]] if "client_id" in row else [])
        found = [
            one for id_ in ids for one in (await admin.clients(id_, "name", 1))["clients"] if one["client_id"] == id_
        ]
        row["queued"] = sum(one["waiting"] for one in found) if found else None
    return rows


def _show(sinks: dict[str, dict[str, Any]], as_json: bool) -> None:
    rows: list[tuple[str, ...]] = [
        ("SINK", "KIND", "STATE", "QUEUED", "LAG", "DELIVERED", "DEAD LETTERS", "DROPPED", "LAST ERROR")
    ]
    for name, one in sinks.items():
        keys = ("queued", "delivered", "dead_letters", "dropped")
        queued, delivered, dead_letters, dropped = ("-" if one.get(key) is None else f"{one[key]:,}" for key in keys)
        state = one["state"] + (", previous filter" if one.get("has_previous_filter") else "")
        state += ", resizing" if one.get("is_resizing") else ""
        state += f", {one['held']:,} muted" if one.get("held") else ""
        state += f", {plural(one['failing_phones'], 'phone')} failing" if one.get("failing_phones") else ""
        lag = duration_text(one["lag_s"]) if one.get("lag_s") else "-"
        age = duration_text(max(0, time.time() - (one.get("last_failure") or 0)))
        error = f"{age} ago: {one['error']}" if one.get("error") else ""
        if one.get("gaps"):  # a gap in the stored past, as after a restore, may or may not have had notifications
            dropped += f" and {plural(one['gaps'], 'gap')}"
        if one.get("incomplete"):
            delivered += f" ({one['incomplete']:,} incomplete)"
        rows.append((name, one.get("kind", "-"), state, queued, lag, delivered, dead_letters, dropped, error))
    click.echo(json.dumps(sinks, indent=2) if as_json else table(rows) if sinks else "this cluster has no sinks")
    for name, one in sinks.items():
        if "warning" in one and not as_json:
            click.echo(f"WARNING: sink {name}: {one['warning']}")
    if any(one["state"] not in ("running", "disabled") for one in sinks.values()):
        click.get_current_context().exit(1)


@sink.command(short_help="Send an example to a sink's destination.")
@click.argument("name")
@click.argument("reading", default=EXAMPLE)
@cluster_option
def test(name: str, reading: str, config_path: str | None) -> None:
    """Send READING, a JSON object, once to the destination of the sink NAME, whatever its filter.

    With --config FILE, the cluster need not be running. For PostgreSQL, the transaction is rolled back.

    \b
    kittiwake sink test chat '{"truck": "T7", "temp": 9.5}' --config cluster.yaml
    """
    from actors.services.sinks.supervisor import sinks_in_use

    config = chosen_config(config_path, reads_areas=True)
    sinks = config.sinks if given_file(config_path) else sinks_in_use(config)
    if name not in sinks:
        raise CommandFailure(f"there is no sink {name!r}; the configuration has {', '.join(sinks) or 'none'}")
    try:
        payload = AttributePacker().pack(msgspec.json.decode(reading, type=dict[str, Any]))
    except msgspec.DecodeError as error:
        raise click.BadParameter(f"not a JSON object: {error}", param_hint="READING") from error
    click.echo(run(lambda _: send_example(config, name, sinks[name], payload)))


@sink.command(short_help="Apply the sinks of a changed configuration file.")
@cluster_option
def reload(config_path: str | None) -> None:
    """Restart the sink process with the sinks that are now in the configuration file. The cluster keeps running.

    Files with secrets are read again, and paused sinks resume. A removed sink keeps its queue until `sink prune`.

    \b
    kittiwake sink reload --config cluster.yaml
    """
    from actors.broker.clients.admin_client import open_admin
    from actors.services.sinks.supervisor import request_reload, wait_for_start

    path = given_file(config_path)
    if path is None:
        raise click.UsageError("name the configuration file with --config FILE")
    config = named(file_config(Path(path).expanduser(), reads_areas=True))
    admin = open_admin(config)
    revision = request_reload(config, config.sinks)
    has_started = run(lambda _: wait_for_start(admin, revision))
    if not has_started:
        click.echo("the new settings are not fully in effect yet", err=True)
    _show(run(lambda _: _read_sinks(config)), as_json=False)


@sink.command(short_help="Delete the queues of removed sinks.")
@cluster_option
def prune(config_path: str | None) -> None:
    """Delete the queues of the sinks that the running cluster no longer has, with their undelivered notifications.

    \b
    kittiwake sink prune
    """
    from actors.broker.clients.admin_client import open_admin
    from actors.services.sinks.sink import client_id_of
    from actors.services.sinks.supervisor import reloaded_sinks

    config = chosen_config(config_path)
    admin = open_admin(config)
    rows = run(lambda _: admin.sinks())["sinks"].values()
    if any("client_id" not in row for row in rows):
        raise CommandFailure("the sink process has not started yet; repeat the command")
    # The sink process's report can be older than a reload.
    configured = (reloaded_sinks(config) or {}).items()
    kept = [*(row["client_id"] for row in rows), *(client_id_of(*one) for one in configured)]
    result = run(lambda _: admin.end_sink_sessions(kept))
    for client_id, count in result["ended"].items():
        click.echo(f"deleted {client_id}, with {plural(count, 'notification')}")
    if result["busy"] or result["missing"]:
        raise CommandFailure("a sink is still connected or moving, or a connection point is down; repeat the command")
    if not result["ended"]:
        click.echo("no removed sink has a queue")


@sink.command(short_help="List or delete the phones that get alarms.")
@click.option("--delete", "ids", metavar="ID", multiple=True, help="Delete this phone first. Can be repeated.")
@cluster_option
@json_option
def phones(ids: tuple[str, ...], config_path: str | None, as_json: bool) -> None:
    """List the phones that get alarms by Web Push. A deleted phone registers again when it next opens the map.

    \b
    kittiwake sink phones
    kittiwake sink phones --delete 5f0c2a9be1d47386c0aa
    """
    from actors.services.web.push.listing import delete_phones, list_phones

    config = chosen_config(config_path)
    if ids:
        run(lambda _: delete_phones(config, ids))
    found = run(lambda _: list_phones(config))
    rows: list[tuple[str, ...]] = [("ID", "USER", "HOST", "UNSEEN FOR", "FAILING FOR")]
    for one in found:
        ages = (
            duration_text(max(0, time.time() - at)) if at else "-" for at in (one["seen_s"], one["failing_since_s"])
        )
        rows.append((one["id"], one["user"] or "-", one["host"], *ages))
    click.echo(json.dumps(found, indent=2) if as_json else table(rows) if found else "no phone is registered")
