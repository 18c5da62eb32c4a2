"""`kittiwake stop`: ends a running cluster as Ctrl-C does where it was started, and waits until it is over."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from typing import Any

import click

from actors.commands.choosing import given_config, named_config, running_in, these_run
from actors.commands.failures import CommandFailure, Interrupted
from actors.commands.options import cluster_option, plural
from actors.commands.running import run
from actors.startup.run_files import Running, is_process, read_run_file, run_path, running, started_at
from actors.startup.services import Service, service_of, stay_ended
from cluster.config import Config
from cluster.errors import KittiwakeError

LOOK_S = 0.05
"""Between two looks whether a process is still there."""
LEFT_S = 10.0
"""How long the processes of a cluster may outlive the one that kept it up."""


@click.command(short_help="End a running cluster.")
@click.argument("name", required=False)
@cluster_option
def stop(name: str | None, config_path: str | None) -> None:
    """End the cluster that runs on this machine, or the one called NAME, as Ctrl-C does where it was started: what is
    durable is on disk, no process is left. Waits until it is over; Ctrl-C ends the waiting alone.

    A cluster that systemd runs stays ended until the service is started again. Exit code 1 if none runs, or several do
    and none is named.

    \b
    kittiwake stop
    kittiwake stop --config mine.yaml
    """
    if name is not None and config_path is not None:
        raise click.UsageError("NAME and --config both say which cluster: give one of them")
    one = _running(name or given_config(config_path))
    members = run(lambda _: _processes(one.config))
    service = service_of(one.run.pid)
    _signal(one)
    try:
        seconds = run(lambda _: _wait(one, members, service))
    except Interrupted:
        click.echo(f"kittiwake: cluster {one.run.name!r} goes on ending", err=True)
        raise
    if run_path(one.config).exists():
        raise CommandFailure(
            f"cluster {one.run.name!r} was ended before it had put everything away; `kittiwake up` goes on from what "
            f"is in {one.config.directory}"
        )
    counted = f" and its {plural(len(members), 'process')}" if members else ""
    click.echo(
        f"kittiwake: cluster {one.run.name!r}{counted} ended after {seconds:.1f} s; started again, it goes on from "
        f"what is in {one.config.directory}",
        err=True,
    )


def _running(given: str | None) -> Running:
    """Return the cluster that is meant. Raises KittiwakeError if it does not run, or several do and none is given."""
    found = running()
    if given is None:
        if not found:
            raise KittiwakeError("no cluster runs here (`kittiwake up` starts one)")
        if len(found) > 1:
            raise KittiwakeError(f"{len(found)} clusters run here, say which: kittiwake stop NAME{these_run(found)}")
        return found[0]
    config = named_config(given)
    one = running_in(config.directory, found)
    if one is not None:
        return one
    read_run_file(config)  # raises where there is none, and names the clusters that run
    raise KittiwakeError(f"no cluster {config.name!r} runs here: the process that kept it up is gone")


async def _processes(config: Config) -> dict[int, int]:
    """Return the cluster's processes on this machine, each with when it began; none if it does not say."""
    from actors.commands.asking import open_admin

    if config.ray.address is not None:
        return {}  # they may be on other machines
    try:
        document: dict[str, Any] = await open_admin(config).status()
    except KittiwakeError:
        return {}
    coordinator = document.get("coordinator") or {}
    pids = [coordinator.get("pid"), coordinator.get("standby_pid")]
    pids += [member.get("pid") for member in document.get("members", [])]
    began = {pid: started_at(pid) for pid in pids if pid}
    return {pid: at for pid, at in began.items() if at is not None}


def _signal(one: Running) -> None:
    """Ask the process that keeps a cluster up to end it; not a second time, which would end it at once."""
    name, pid = one.run.name, one.run.pid
    if not is_process(one.run):
        raise CommandFailure(
            f"cluster {name!r} runs on the Ray at {one.config.ray.address}, and the `kittiwake up` that started it is "
            "gone: `ray stop` ends it together with Ray"
        )
    if read_run_file(one.config).ending:
        click.echo(f"kittiwake: cluster {name!r} is ending already", err=True)
        return
    try:
        os.kill(pid, signal.SIGINT)
    except PermissionError as error:
        raise CommandFailure(
            f"cluster {name!r} is another user's: process {pid} takes no signal from this one"
        ) from error
    click.echo(f"kittiwake: ending cluster {name!r} (process {pid})", err=True)


async def _wait(one: Running, members: dict[int, int], service: Service | None) -> float:
    """Wait until a cluster has ended with all its processes; return how long it took, in seconds."""
    began_s = time.monotonic()
    while is_process(one.run):
        await asyncio.sleep(LOOK_S)
    if service is not None and service.again and not stay_ended(service):
        raise CommandFailure(f"systemd starts {service.unit} again: `{' '.join(service.stop)}` ends it for good")
    ended_s = time.monotonic()
    while left := [pid for pid, began in members.items() if started_at(pid) == began]:
        if time.monotonic() - ended_s > LEFT_S:
            raise CommandFailure(f"cluster {one.run.name!r} has ended and left processes: {', '.join(map(str, left))}")
        await asyncio.sleep(LOOK_S)
    return time.monotonic() - began_s
