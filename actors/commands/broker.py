"""`kittiwake up`: starts a cluster, keeps it up, and says what happens to it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import time
from collections import Counter
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace

from actors.commands.choosing import given_config
from actors.commands.failures import Interrupted
from actors.commands.operations import duration, grid_words, has_copies
from actors.commands.options import config_option, plural
from actors.commands.running import SignalHandlers, run
from actors.commands.status import lost_members, mqtt_line
from actors.startup.run_files import running
from cluster.client.address import join_url, parse_url
from cluster.config import Config, kept_directory, load_config
from cluster.errors import KittiwakeError
from cluster.loopback import is_loopback
from cluster.messages import MATCHER

WATCH_S = 1.0
"""Between two looks at the cluster while `up` keeps it."""
SILENCE_S = 30.0
"""How long the coordinator may be silent, for example while Ray starts it anew, before `up` gives the cluster up."""

NAME_CHARACTERS = 63
"""The longest name of a cluster."""
CONTAINER_FILES = ("/.dockerenv", "/run/.containerenv")
CONTAINER_VARIABLES = ("container", "KUBERNETES_SERVICE_HOST")
"""What Docker, Podman, systemd and Kubernetes put into their containers."""
OUTPUT_LINES = ("output:", "  path: output")

RAY_IS_GONE = (
    "Ray's control service does not answer: what runs goes on, what dies is not replaced, and Ray ends its nodes after "
    "a minute if it does not come back; `kittiwake up` goes on from {directory}"
)


@click.command(short_help="Start a cluster and keep it up.")
@config_option
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    metavar="PORT",
    help="Where clients connect: client_port.port of the configuration, 7400 without one; 0 takes any free port.",
)
@click.option(
    "--directory",
    type=click.Path(file_okay=False),
    metavar="DIRECTORY",
    help="Where everything durable is kept, in place of the configuration's data_directory. Without a configuration "
    "the cluster has this folder's name.",
)
@click.option(
    "--fresh",
    is_flag=True,
    help="Throw away what an earlier cluster has left in the data directory, durable sessions and valid publications "
    "included. Matched output, dead letters and recorded signals stay.",
)
def up(config_path: str | None, port: int | None, directory: str | None, fresh: bool) -> None:
    """Start a cluster and keep it up until SIGINT (Ctrl-C) or SIGTERM, which end it cleanly; a second one, at once.

    Goes on from what the data directory holds, if a cluster was there before: with the sizes that it had last, unless
    the configuration asks for others than it did then. KITTIWAKE_CONFIG in the environment stands for --config.

    Prints one line for each connection point, its URL, when clients can connect; on stderr, the addresses of the web
    page, what takes long, which processes are lost and when they are back.

    \b
    kittiwake up
    kittiwake up --port 7500 --directory ~/second      another one beside it
    kittiwake up --config cluster.yaml
    """
    path = given_config(config_path)
    config = _placed(load_config(path), path, port, directory)
    if directory is None and path is not None and (kept := kept_directory(path)) is not None:
        _tell(
            f"goes on with the data in {kept}, where an earlier version has put them. A relative data_directory counts "
            f"from the folder of {path}: you can move the data there"
        )
    try:
        run(lambda signals: _up(config, signals, fresh, path))
    except Interrupted:
        _tell("down")


def _placed(config: Config, path: str | None, port: int | None, directory: str | None) -> Config:
    """Return the configuration with the port and data directory of the command line."""
    if port is not None:
        config = replace(config, client_port=replace(config.client_port, port=port))
    if directory is not None:
        folder = Path(directory).expanduser().absolute()
        config = replace(config, data_directory=str(folder))
        called = re.sub("[^a-z0-9]+", "-", folder.name.lower()).strip("-")[:NAME_CHARACTERS]
        if path is None and called:
            config = replace(config, name=called)
    return config


def _tell(line: str) -> None:
    click.echo(f"kittiwake: {line}", err=True)


def in_container() -> bool:
    """Tell whether this process runs in a container, as far as that can be seen."""
    return any(name in os.environ for name in CONTAINER_VARIABLES) or any(map(os.path.exists, CONTAINER_FILES))


def who_gets_in(config: Config) -> list[str]:
    """Return lines about a cluster that is open to everybody, or that only this container reaches."""
    host = config.client_port.host
    here = is_loopback(host)
    lines = []
    if not config.users_file.exists():
        everybody = "all users of this machine" if here else f"everybody who reaches {host}"
        lines.append(f"open to {everybody}; kittiwake user add closes it")
    if here and in_container():
        lines.append(f"nobody outside of this container reaches {host}; kittiwake tls new HOST says how to open it")
    return lines


def _hints(config: Config, endpoints: list[str], path: str | None) -> str:
    """Return commands to try next, and how to keep what is matched if the configuration does not say so."""
    others = len(running()) > 1
    url = f" --url {endpoints[0]}" if others else ""
    url += " --user NAME" if config.users_file.exists() else ""
    url += " --ca ca.pem" if config.client_port.tls is not None else ""
    column = len(f"kittiwake replay demo{url}")
    lines = [
        f"try, in another terminal:  {f'kittiwake sub{url}':{column}}  everything, as it comes",
        f"{'':27}{f'kittiwake replay demo{url}':{column}}  a made-up city, an hour a second",
    ]
    if path is not None and config.output.path is None:
        lines += [f"what is matched is not kept for analyses; two more lines in {path} do that:", *OUTPUT_LINES]
    return "\n".join(lines)


async def _up(config: Config, signals: SignalHandlers, fresh: bool, path: str | None) -> None:
    from actors.launch import launch
    from actors.web.addresses import address_lines
    from actors.web.child import web_child
    from actors.web.listening import check_page

    begun_s = time.monotonic()
    check_page(config)
    async with launch(config, fresh=fresh, say=_tell) as broker, web_child(config, _tell) as page:
        signals.arm()
        for endpoint in broker.endpoints:
            click.echo(endpoint)
        addresses = [address for endpoint in broker.endpoints for address in parse_url(endpoint)]
        url = join_url(addresses, tls=config.client_port.tls is not None)
        click.echo(
            f"ready on {url} after {time.monotonic() - begun_s:.0f} s, data in {_short(config.directory)}; "
            "Ctrl-C ends it",
            err=True,
        )
        hints = _hints(config, broker.endpoints, path)
        page_lines = [] if page is None else address_lines(config, page.url)
        for line in (*mqtt_line(broker.mqtt_addresses, config), *page_lines, *who_gets_in(config), hints):
            click.echo(line, err=True)
        incidents = Incidents()
        heard_s = time.monotonic()
        while True:
            await asyncio.sleep(WATCH_S)
            try:
                lines = incidents.news(await broker.status())
                heard_s = time.monotonic()
            except KittiwakeError as error:
                lines = incidents.once([str(error)])  # Ray starts it anew; data flows meanwhile
                if time.monotonic() - heard_s > SILENCE_S:
                    raise KittiwakeError(
                        f"the coordinator has not answered for {SILENCE_S:g} s: {error}; "
                        f"`kittiwake up` goes on from {config.directory}"
                    ) from error
            if not await broker.ray_answers():
                lines += incidents.once([RAY_IS_GONE.format(directory=config.directory)])
            for line in lines:
                _tell(line)


def _short(folder: Path) -> str:
    """Return the folder as people write it."""
    with contextlib.suppress(ValueError, RuntimeError):  # the folder is not below the home folder, or there is none
        return f"~/{folder.relative_to(Path.home())}"
    return str(folder)


class Incidents:
    """Turns status documents into lines about what has happened to a cluster, each line once."""

    def __init__(self) -> None:
        self._told: set[str] = set()
        self._recovered = 0
        self._incarnation: int | None = None
        self._goes_on: bool | None = None  # whether it goes on from an earlier run; None until it is known

    def once(self, lines: list[str]) -> list[str]:
        """Return the lines that were not returned since the last recovery."""
        new = [line for line in dict.fromkeys(lines) if line not in self._told]
        self._told.update(new)
        return new

    def news(self, document: dict[str, Any]) -> list[str]:
        """Return lines for what is new in a status document; for the first one, what the cluster goes on with."""
        if self._goes_on is None:
            # Recoveries from the end of the last run are no incidents.
            self._recovered = document.get("recovered", 0)
            self._goes_on = self._recovered > 0
            if self._goes_on:
                return [f"goes on: {what_there_is(document)}", *self.news(document)]
        lines = [f"lost {name}" for name in lost_members(document)]
        incarnation = document.get("coordinator", {}).get("incarnation")
        if self._incarnation not in (None, incarnation):
            lines.append("the coordinator died, and another process has taken over")
            self._told.discard(lines[-1])
        self._incarnation = incarnation
        recovery = document.get("recovery")
        if recovery is not None:
            lines += [f"lost {name}" for name in recovery["replaced"]]
            lines += [f"{name} cannot be brought back: {why}" for name, why in recovery["troubles"].items()]
        lines = self.once(lines)
        recovered = document.get("recovered", 0)
        if recovered > self._recovered:
            for one in document["recoveries"][self._recovered - recovered :]:
                took = duration(sum(one["phases_ms"].values()))
                # A recovery may be over between two looks at the cluster.
                lines += self.once([f"lost {name}" for name in one["replaced"]])
                lines.append(f"recovered {', '.join(one['replaced'])} in {took}")
                self._told.clear()
            self._recovered = recovered
        return lines


def what_there_is(document: dict[str, Any]) -> str:
    """Return what a cluster has, by its status document, as `2 matchers, 1 durable session`."""
    layers = Counter(row["layer"] for row in document["members"])
    grid = f" ({grid_words(document['matcher_grid'])})" if has_copies(document) else ""
    parts = [
        plural(count, layer.replace("_", " ")) + (grid if layer == MATCHER else "")
        for layer, count in layers.items()
        if count > 1 or layer == MATCHER
    ]
    valid = sum(row.get("counters", {}).get("valid_publications", 0) for row in document["members"])
    kept = {"durable session": document.get("durable_sessions", 0), "valid publication": valid}
    return ", ".join([*parts, *(plural(count, noun) for noun, count in kept.items() if count)])
