"""`kittiwake stop`: shuts down a running cluster cleanly and waits until it has exited."""

import asyncio
import os
import signal
import time

import click

from actors.broker.process.process_table import started_at
from actors.broker.startup.run_files import Running, is_process, read_run_file, run_path, running
from actors.broker.startup.services import Service, service_of, stay_ended
from actors.tools.commands.choosing import given_config, named_config, running_in, these_run
from actors.tools.commands.failures import CommandFailure, Interrupted
from actors.tools.commands.options import cluster_option
from actors.tools.commands.running import run
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.helpers.files import exists
from cluster.helpers.quantities import plural

POLL_S = 0.05
LEFT_S = 10.0
"""How long to wait for the cluster's remaining processes after `kittiwake up` has exited."""


@click.command(short_help="Stop a running cluster.")
@click.argument("name", required=False)
@cluster_option
def stop(name: str | None, config_path: str | None) -> None:
    """Stop the cluster on this machine, or the one called NAME, and wait until all its processes have exited.

    This has the same effect as Ctrl-C in `kittiwake up`: durable data is flushed to disk first. Ctrl-C here only stops
    waiting. A cluster run by systemd stays stopped until the service is started again.

    A cluster with store.url and ray.address can be stopped from any machine that has its configuration.

    Exit code 1 if no cluster is running, or if several are running and none is named.

    \b
    kittiwake stop
    kittiwake stop --config mine.yaml
    """
    if name is not None and config_path is not None:
        raise click.UsageError("NAME and --config both select a cluster: give only one")
    given = name or given_config(config_path)
    config = _running(None).config if given is None else named_config(given)
    if config.is_detached and not _has_launcher(config):
        _stop_detached(config)
        return
    one = _running(given)
    members = run(lambda _: _processes(one.config))
    service = service_of(one.run.pid)
    _signal(one)
    try:
        seconds = run(lambda _: _wait(one, members, service))
    except Interrupted:
        click.echo(f"kittiwake: cluster {one.run.name!r} is still stopping", err=True)
        raise
    if exists(run_path(one.config)):
        raise CommandFailure(
            f"cluster {one.run.name!r} did not shut down cleanly; `kittiwake up` resumes from {one.config.directory}"
        )
    counted = f" and its {plural(len(members), 'process')}" if members else ""
    click.echo(
        f"kittiwake: cluster {one.run.name!r}{counted} ended after {seconds:.1f} s; the next start resumes from "
        f"{one.config.directory}",
        err=True,
    )


def _has_launcher(config: Config) -> bool:
    """Return whether a process on this machine has launched the cluster, and will stop it when it gets a signal."""
    cluster = running_in(config.directory, running())
    return cluster is not None and is_process(cluster.run)


def _stop_detached(config: Config) -> None:
    from actors.tools.lifecycle.detached import stop_detached

    began_s = time.monotonic()
    try:
        run(lambda _: stop_detached(config, lambda line: click.echo(f"kittiwake: {line}", err=True)))
    except Interrupted:
        click.echo(f"kittiwake: cluster {config.name!r} may still be stopping", err=True)
        raise
    took_s = time.monotonic() - began_s
    click.echo(
        f"kittiwake: cluster {config.name!r} ended after {took_s:.1f} s; the next start resumes from the store",
        err=True,
    )


def _running(given: str | None) -> Running:
    """Return the cluster to stop. Raises KittiwakeError if it is not running or the choice is ambiguous."""
    clusters = running()
    if given is None:
        if not clusters:
            raise KittiwakeError("no cluster runs here (`kittiwake up` starts one)")
        if len(clusters) > 1:
            raise KittiwakeError(
                f"{len(clusters)} clusters are running here; select one: kittiwake stop NAME{these_run(clusters)}"
            )
        return clusters[0]
    config = named_config(given)
    cluster = running_in(config.directory, clusters)
    if cluster is not None:
        return cluster
    read_run_file(config)  # if the run file is missing, raises an error that lists the running clusters
    raise KittiwakeError(f"no cluster {config.name!r} runs here: its `kittiwake up` process has exited")


async def _processes(config: Config) -> dict[int, int]:
    """Return the start time of each of the cluster's local processes by pid. Empty if the cluster does not respond."""
    from actors.broker.clients.admin_client import open_admin

    if config.ray.address is not None:
        return {}  # with an external Ray, the processes may be on other machines
    try:
        document = await open_admin(config).status()
    except KittiwakeError:
        return {}
    coordinator = document.get("coordinator") or {}
    pids = [coordinator.get("pid"), coordinator.get("standby_pid")]
    pids += [member.get("pid") for member in document.get("members", [])]
    began = {pid: started_at(pid) for pid in pids if pid}
    return {pid: at for pid, at in began.items() if at is not None}


def _signal(cluster: Running) -> None:
    """Send SIGINT to `kittiwake up`, unless it is already stopping: a second signal would skip the clean shutdown."""
    name, pid = cluster.run.name, cluster.run.pid
    if not is_process(cluster.run):
        raise CommandFailure(
            f"cluster {name!r} runs on the Ray at {cluster.config.ray.address}, and the `kittiwake up` that started "
            "it is gone: `ray stop` ends it together with Ray"
        )
    if read_run_file(cluster.config).ending:
        click.echo(f"kittiwake: cluster {name!r} is ending already", err=True)
        return
    try:
        os.kill(pid, signal.SIGINT)
    except PermissionError as error:
        raise CommandFailure(
            f"cluster {name!r} belongs to another user: no permission to signal process {pid}"
        ) from error
    click.echo(f"kittiwake: ending cluster {name!r} (process {pid})", err=True)


async def _wait(one: Running, members: dict[int, int], service: Service | None) -> float:
    """Wait until all of the cluster's processes have exited, and return the elapsed seconds."""
    began_s = time.monotonic()
    while is_process(one.run):
        await asyncio.sleep(POLL_S)
    if service is not None and service.again and not stay_ended(service):
        raise CommandFailure(f"systemd starts {service.unit} again: `{' '.join(service.stop)}` ends it for good")
    ended_s = time.monotonic()
    while left := [pid for pid, began in members.items() if started_at(pid) == began]:
        if time.monotonic() - ended_s > LEFT_S:
            raise CommandFailure(f"cluster {one.run.name!r} has ended and left processes: {', '.join(map(str, left))}")
        await asyncio.sleep(POLL_S)
    return time.monotonic() - began_s
