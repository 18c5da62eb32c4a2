"""`kittiwake status`: prints the state of a running cluster."""

import json
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from actors.broker.monitoring.machine_loss import loss_risks
from actors.broker.monitoring.status_text import copied_grid, grid_words
from actors.broker.monitoring.text_table import table
from actors.broker.startup.addresses import client_addresses, member_addresses
from actors.broker.storage.stored_users import local_users_warning
from actors.tools.commands.choosing import chosen_config
from actors.tools.commands.operations import describe_drain, describe_operation
from actors.tools.commands.options import cluster_option, json_option
from actors.tools.commands.reload import file_of
from actors.tools.commands.running import run
from actors.tools.commands.top import snapshot
from actors.tools.commands.top_view import TopView, screen
from cluster.client.address import SCHEME, TLS_SCHEME, join_address, parse_address
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.health.verdict import broker_faults, faults_in, limit_findings, verdict_lines, warnings_in
from cluster.helpers.loopback import is_loopback
from cluster.helpers.quantities import duration_text, plural
from cluster.messages.documents import ClusterStatus
from cluster.rules.skips import REASONS

ADDRESSES = 4
"""Maximum number of connection point addresses shown without -v."""


@click.command(short_help="Show the state of a running cluster.")
@cluster_option
@json_option
@click.option("-v", "--verbose", is_flag=True, help="Also list each process with its counters.")
@click.option(
    "--processes-only",
    is_flag=True,
    help="Exit with 1 only if the cluster is not serving, or a process is lost or waits for its disk or store.",
)
@click.pass_context
def status(ctx: click.Context, config_path: str | None, as_json: bool, verbose: bool, processes_only: bool) -> None:
    """Show the state of the cluster on this machine: one snapshot of `kittiwake top`.

    The status names the settings in which the configuration file differs from the running cluster.

    With ray.address, the status also lists the machines, and says whether any one of them may be lost now.

    Exit code 0 if the cluster is healthy. Exit code 1 if it is not running or not serving, if a process is lost or
    waiting for disk space or for the store, if a full limit has refused something or data were lost recently, if
    messages wait inside the broker or its overload slows many publishers for 10 seconds, or if a sink, condition,
    uplink, link or table with waiting data has made no progress for a minute. The last lines give each cause and the
    next step. They also warn of slowed publishers, of limits that are nearly or fully used, and of files that the
    replacement of a crashed process could not use.

    \b
    kittiwake status
    kittiwake status --config mine.yaml --json
    """
    from actors.broker.clients.admin_client import open_admin, read_status
    from actors.services.links.health import with_link_faults

    config = chosen_config(config_path)
    path = file_of(config, config_path)
    if as_json:
        document = with_link_faults(run(lambda _: read_status(config)))
        risks = loss_risks(config, document)
        added = {"file_differences": _differences(config, path), "machine_loss": {"is_safe": not risks, "risks": risks}}
        click.echo(json.dumps({**document, **added}, indent=2))
    else:
        view = run(lambda _: snapshot(open_admin(config)))
        document = with_link_faults(view.status)
        click.echo(overview(view, config, shutil.get_terminal_size().columns, color=sys.stdout.isatty()))
        for line in _differences(config, path):
            click.echo(line)
        if verbose:
            click.echo("\n" + describe(document))
        click.echo("\n".join(verdict_lines(faults_in(document), warnings_in(document))))
    if processes_only:
        ctx.exit(1 if set(broker_faults(document, {})) - set(limit_findings(document, are_faults=True)) else 0)
    ctx.exit(1 if document["health"] else 0)


def _differences(config: Config, path: str | None) -> list[str]:
    if path is None:
        return []
    from actors.tools.lifecycle.reloading import difference_lines

    return run(lambda _: difference_lines(config, path))


def overview(view: TopView, config: Config, width: int, *, color: bool = False) -> str:
    addresses, mqtt = client_addresses(config, view.status), member_addresses(view.status, "mqtt_address")
    failed = view.status.get("users", {}).get("failed")
    release = view.status.get("coordinator", {}).get("release")
    scheme = SCHEME if config.client_port.tls is None else TLS_SCHEME
    directory = str(config.directory)
    home = str(Path.home())
    if directory.startswith(home + "/"):
        directory = "~" + directory.removeprefix(home)
    return "\n".join(
        [
            *screen(view, width, sys.maxsize, color=color),
            "",
            f"clients connect to {scheme}{_first(addresses)}",
            *mqtt_line(mqtt, config),
            *rules_line(view.status),
            f"data in {directory if config.store.url is None else 'the store'}",
            *([f"release {release}"] if release else []),
            *page_lines(view.status),
            *([] if config.ray.address is None else [*machine_lines(view.status), *loss_lines(config, view.status)]),
            *output_line(view.status, config),
            *sink_lines(view.status),
            *group_lines(view.status),
            *pipeline_line(view.status),
            *uplink_line(config),
            *local_users_warning(config),
            *([f"the users are unchanged: {failed}"] if failed else []),
        ]
    )


def sink_lines(document: ClusterStatus) -> list[str]:
    """Return a line for each sink that is not running normally, also before that counts as a fault."""
    return [
        f"sink {name} {'has' if one['state'] == 'failed' else 'is'} {one['state']}; see `kittiwake sink list`"
        for name, one in document.get("sinks", {}).items()
        if one["state"] not in ("running", "disabled")
    ]


def group_lines(document: ClusterStatus) -> list[str]:
    return [
        f"{'durable ' * one['durable']}group {one['name']}{one['user'] and ' of ' + one['user']}: "
        f"{plural(len(one['members']), 'member')}, backlog {one['backlog']:,}"
        for one in document.get("groups", [])
    ]


def pipeline_line(document: ClusterStatus) -> list[str]:
    if (report := document.get("pipeline")) is None:
        return []
    rows, unread = (sum(one[key] for one in report["tables"]) for key in ("rows", "lag_rows"))
    return [f"pipeline {report['state']}: {rows:,} rows, {unread:,} unread; see `kittiwake pipeline status`"]


def uplink_line(config: Config) -> list[str]:
    """Return a line about the cluster's uplink, if it has one."""
    from actors.broker.edge.control import NoUplink, uplink_report

    try:
        report = uplink_report(config.directory)
    except NoUplink:
        return []
    except KittiwakeError as error:
        return [str(error)]
    state = "is connected" if report.up.connected else "is cut"
    return [f"the uplink to {report.destination} {state}; see `kittiwake edge status`"]


def machine_lines(document: ClusterStatus) -> list[str]:
    """Return a table of the machines and their processes, between empty lines."""
    standbys = document.get("coordinator", {}).get("standby_hosts", [])
    rows: list[tuple[str, ...]] = [("MACHINE", "STATE", "SPARES", "PROCESSES")]
    drains = {one["node"]: one for one in document.get("drains", [])}
    for one in document.get("machines", []):
        state = drains[one["node"]]["state"] if one["state"] == "draining" and drains else one["state"]
        coordinators = ["coordinator"] * one["coordinator"] + ["standby coordinator"] * (one["address"] in standbys)
        processes = ", ".join([*coordinators, *one["slices"]]).replace("_", " ")
        rows.append((one["address"], state, f"{one['spares']} of {one['spares_wanted']}", processes or "-"))
    progress = [describe_drain(one) for one in drains.values() if one["state"] == "draining"]
    return ["", table(rows), *progress, ""] if len(rows) > 1 else []


def loss_lines(config: Config, document: ClusterStatus) -> list[str]:
    """Return the lines that say whether any one machine may be lost now, or why not."""
    risks = loss_risks(config, document)
    if not risks:
        return ["any one machine may be lost now"]
    return ["NOT SAFE against the loss of a machine:", *(f"  {risk}" for risk in risks.values())]


def page_lines(document: ClusterStatus) -> list[str]:
    """Return the line that says where a detached cluster serves its web page, or why it does not."""
    page = document.get("environment", {}).get("web")
    if page is None:
        return []
    if "error" in page:
        return [f"THE WEB PAGE IS DOWN: {page['error']}"]
    return [f"the web page is at {page['url']} on the coordinator's machine, {page['machine']}"]


def mqtt_line(addresses: Sequence[str], config: Config) -> list[str]:
    """Return the lines of `kittiwake status` that say where MQTT clients can connect."""
    scheme = "mqtt" if config.client_port.tls is None else "mqtts"
    if addresses and config.client_port.advertise is not None:
        # The certificate is for the advertised name, and the machines' own addresses may be unreachable for clients.
        addresses = [f"{config.client_port.advertise.rpartition(':')[0]}:{addresses[0].rpartition(':')[2]}"]
    elif config.client_port.shared is None:  # only the first port of each host outlasts a scale-in
        hosts = [address.rpartition(":")[0] for address in addresses]
        addresses = [addresses[hosts.index(host)] for host in dict.fromkeys(hosts)]
    lines = [f"MQTT clients connect to {scheme}://{_first(addresses)}"] if addresses else []
    for listener in config.mqtt_listeners.values():
        address = join_address(listener.host, listener.port)
        scheme = "mqtts" if listener.tls else "mqtt"
        lines.append(f"MQTT clients connect to {scheme}://{address} (listener {listener.label})")
    return lines or closed_mqtt_line(config)


def closed_mqtt_line(config: Config) -> list[str]:
    """Return a line if MQTT is enabled but has no port, because it is never exposed to the network by default."""
    mqtt = config.mqtt
    if not mqtt.enabled or mqtt.port is not None or mqtt.listeners or is_loopback(config.client_port.host):
        return []
    return ["MQTT has no port, because client_port.host is not loopback: set mqtt.port, or mqtt.enabled: false"]


def output_line(document: ClusterStatus, config: Config) -> list[str]:
    """Return the line that names the exit points whose matched output is full."""
    effect = "new rows are dropped" if config.store.url is None else "publishers wait at output.backlog_bytes"
    members = document.get("members", [])
    full = [f"{row['layer']} {row['slot']}" for row in members if row.get("counters", {}).get("output_disk_full")]
    return [f"THE MATCHED OUTPUT IS FULL, {effect}: {', '.join(full)}"] if full else []


def rules_line(document: ClusterStatus) -> list[str]:
    """Return a line with cluster-wide statistics on stateful subscriptions (rules), or an empty list if none exist."""
    slices = [member.get("counters", {}) for member in document.get("members", [])]

    def total(name: str) -> int:
        return sum(counters.get(name, 0) for counters in slices)

    if not total("folds"):
        return []
    skipped = [f"{count:,} {reason}" for reason in REASONS if (count := total(f"rule_skipped_{reason}"))]
    behind_ms = max(counters.get("fold_behind_ms", 0) for counters in slices)
    return [
        f"{plural(total('folds'), 'rule')} with {plural(total('fold_rows'), 'key')} in "
        f"{total('fold_bytes') / 1e6:,.1f} MB: {total('folded'):,} processed, {total('told'):,} emitted, "
        f"{total('told_late'):,} late, {total('fold_restarts'):,} restarted; "
        f"clock {duration_text(behind_ms / 1000)} behind" + (f"; skipped: {', '.join(skipped)}" if skipped else "")
    ]


def _first(addresses: Sequence[str]) -> str:
    more = f" and {len(addresses) - ADDRESSES} more" if len(addresses) > ADDRESSES else ""
    return ",".join(join_address(*parse_address(one)) for one in addresses[:ADDRESSES]) + more


def _coordinator_line(process: Mapping[str, Any]) -> str:
    active, standby = f"pid {process['pid']}", f"pid {process.get('standby_pid')}"
    if "standby_pid" not in process:
        return f"coordinator: {active}"
    if process.get("standby_host") != process.get("host"):
        active, standby = f"{active} on {process['host']}", f"{standby} on {process['standby_host']}"
    return f"coordinator: {active}, {standby} stands by"


def describe(document: ClusterStatus) -> str:
    summary = [f"cluster {document.get('name')}: {document.get('state')}", f"view {document.get('epoch')}"]
    if grid := copied_grid(document):
        summary.append(f"matchers in {grid_words(grid)}")
    if "sessions" in document:
        summary.append(plural(document["sessions"], "client"))
    if document.get("lost"):
        summary.append(f"{plural(document['lost'], 'process')} LOST")
    lines = [", ".join(summary)]
    process = document.get("coordinator")
    if process is not None:
        lines.append(_coordinator_line(process))
    operation = document.get("operation")
    if operation is not None and operation["state"] == "running":
        lines.append(describe_operation(operation))
    recovery = document.get("recovery")
    if recovery is not None:
        where = f"{recovery['phase']}, since {duration_text(recovery['for_ms'] / 1000)}"
        lines.append(f"recovering {', '.join(recovery['replaced'])}: {where}")
        lines += [f"  {name}: {why}" for name, why in recovery["troubles"].items()]
    rows: list[tuple[str, ...]] = [("LAYER", "SLOT", "STATE", "PID", "CLIENTS CONNECT TO", "COUNTERS")]
    for member in document.get("members", []):
        counters = " ".join(f"{name}={count:,}" for name, count in member.get("counters", {}).items() if count)
        cells = member.get("layer"), member.get("slot"), member.get("state"), member.get("pid", "-")
        rows.append((*map(str, cells), str(member.get("client_address") or "-"), counters or "-"))
    return "\n".join([*lines, table(rows)])
