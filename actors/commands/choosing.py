"""Which cluster a command is for. The one place that decides it, for `--config` and for `--url` alike.

What is given goes first: the option, then KITTIWAKE_URL and KITTIWAKE_CONFIG in the environment. Otherwise it is the
cluster that runs on this machine. Of several it is the one that KITTIWAKE_URL leads to, else the one that needs no
option, as it has the default data directory or address; the others are named on stderr. Where nothing tells, the
command says which there are and ends.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import click

from actors.startup.run_files import Running, running, running_at
from cluster.client.address import DEFAULT_URL, has_tls, join_url, parse_url
from cluster.config import Config, load_config
from cluster.errors import ConfigError, KittiwakeError

CONFIG_VARIABLE = "KITTIWAKE_CONFIG"
URL_VARIABLE = "KITTIWAKE_URL"


def given_config(path: str | None) -> str | None:
    """Return what --config says, or KITTIWAKE_CONFIG without it; None if neither does."""
    return path or os.environ.get(CONFIG_VARIABLE) or None


def chosen_config(path: str | None, *, surely: bool = True, guarded: bool = True) -> Config:
    """Return the settings of the cluster that a command is for; the defaults where none runs and none is named.

    path:   what --config says: a YAML file, the data directory of a cluster that runs, or its name.
    surely: False for a command that also works without a cluster: where several run it takes the defaults.
    guarded: as for `load_config`.
    Raises: KittiwakeError if several run and nothing tells which is meant; ConfigError for a file that is wrong.
    """
    given = given_config(path)
    if given is not None:
        return named_config(given, guarded=guarded)
    found = running()
    try:
        one = choose(found, "--config NAME", _default_directory, _default_address)
    except KittiwakeError:
        if surely:
            raise
        one = None
    if one is None:
        return load_config(None)
    if surely:
        _name_others(one, [f"--config {spelling(other, found)}" for other in found if other is not one])
    return one.config


def chosen_url() -> str:
    """Return where to connect if no option and no KITTIWAKE_URL says it. Raises as `chosen_config`."""
    given = given_config(None)
    if given is not None:
        config = named_config(given)
        one = running_in(config.directory, running())
        return _configured_url(config) if one is None else _url_of(one)
    found = running()
    one = choose(found, "--url URL", _default_address, _default_directory)
    if one is None:
        return DEFAULT_URL
    _name_others(one, [f"--url {_url_of(other)}" for other in found if other is not one])
    url = _url_of(one)
    if not _default_address(one):
        _tell(f"cluster {one.run.name!r} at {url}")
    return url


def named_config(given: str, *, guarded: bool = True) -> Config:
    """Return the settings of a YAML file, or of the running cluster with this data directory or name.

    Raises: ConfigError, as `load_config`, if it is none of them.
    """
    path = Path(given).expanduser()
    if path.is_file():
        return load_config(path, guarded=guarded)
    found = running()
    if path.is_dir():
        there = running_in(path, found)
        if there is None:
            raise click.BadParameter(f"{given} is a folder in which no cluster runs{these_run(found)}")
        return there.config
    named = [one for one in found if one.run.name == given]
    if len(named) > 1:
        raise KittiwakeError(f"several clusters are called {given!r}{these_run(named)}")
    if not named and not path.exists():
        raise ConfigError(f"{given}: there is no such file, and no cluster of this name runs{these_run(found)}")
    return named[0].config if named else load_config(given)


def choose(found: list[Running], option: str, *usual: Callable[[Running], bool]) -> Running | None:
    """Return the cluster that a command is for, None if none runs.

    Raises: KittiwakeError if several run and nothing tells which is meant.
    option: the option that chooses one, for the error.
    usual:  tests for the cluster that needs no option, the decisive one first.
    """
    if len(found) < 2:
        return found[0] if found else None
    for fits in (_is_at_variable, *usual):
        fitting = [one for one in found if fits(one)]
        if len(fitting) == 1:
            return fitting[0]
    raise KittiwakeError(f"{len(found)} clusters run here, say which: {option}{these_run(found)}")


def running_in(directory: Path, found: list[Running]) -> Running | None:
    """Return the cluster that has this data directory, by whatever path it is reached."""
    listed = (one for one in found if one.config.directory.resolve() == directory.resolve())
    return next(listed, None) or running_at(directory.absolute())


def spelling(one: Running, found: list[Running]) -> str:
    """Return what to write after --config for a cluster: its name, or its data directory if others have the name."""
    names = [each.run.name for each in found]
    return one.run.name if names.count(one.run.name) == 1 else str(one.config.directory)


def these_run(found: list[Running]) -> str:
    """Return a line for each cluster, which begins with what --config takes for it."""
    return "".join(f"\n  {spelling(one, found)}  at {_url_of(one)}, data in {one.config.directory}" for one in found)


def _name_others(one: Running, options: list[str]) -> None:
    """Say which cluster the command is for if others run. options: those that choose each of the others."""
    if options:
        _tell(f"this is cluster {one.run.name!r}; others run here: {', '.join(options)}")


def _tell(line: str) -> None:
    """Say something once on stderr, however often a command asks."""
    context = click.get_current_context(silent=True)
    told = set() if context is None else context.find_root().meta.setdefault(__name__, set())
    if line not in told:
        told.add(line)
        click.echo(f"kittiwake: {line}", err=True)


def _default_directory(one: Running) -> bool:
    return running_in(load_config(None).directory, [one]) is not None


def _default_address(one: Running) -> bool:
    return _serves(one, DEFAULT_URL)


def _is_at_variable(one: Running) -> bool:
    url = os.environ.get(URL_VARIABLE)
    return bool(url) and _serves(one, str(url))


def _serves(one: Running, url: str) -> bool:
    """Tell whether one of a URL's addresses is one of the cluster's."""
    try:
        wanted = {_from_here(*address) for address in parse_url(url)}
    except KittiwakeError:
        return False
    return not wanted.isdisjoint(_addresses_of(one))


def _addresses_of(one: Running) -> list[tuple[str, int]]:
    """Return where this machine reaches the connection points."""
    return [_from_here(*address) for endpoint in one.run.endpoints for address in parse_url(endpoint)]


def _from_here(host: str, port: int) -> tuple[str, int]:
    """Return an address with the host that stands for all of a machine's, or has a name, as a loopback address."""
    return {"0.0.0.0": "127.0.0.1", "": "127.0.0.1", "localhost": "127.0.0.1", "::": "::1"}.get(host, host), port


def _url_of(one: Running) -> str:
    if not one.run.endpoints:
        return _configured_url(one.config)
    return join_url(_addresses_of(one), tls=has_tls(one.run.endpoints[0]))


def _configured_url(config: Config) -> str:
    """Return where a configuration has its first connection point."""
    port = config.client_port
    return join_url([_from_here(port.host, port.port)], tls=port.tls is not None) if port.port else DEFAULT_URL
