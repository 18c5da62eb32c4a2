"""Selects the cluster that a command addresses, for both `--config` and `--url`.

An explicit option wins, then KITTIWAKE_URL or KITTIWAKE_CONFIG, then the cluster that runs on this machine. If several
run, the command uses the one at KITTIWAKE_URL, or else the one with the default data directory or address, and lists
the others on stderr. If the choice is still ambiguous, the command lists the clusters and fails.

A command that changes the cluster names it on stderr, and fails if the data directory is another cluster's.
"""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

import click
from msgspec.structs import replace

from actors.broker.process.process_table import working_directory
from actors.broker.startup.addresses import client_addresses
from actors.broker.startup.owners import ForeignDataError, check_data_directory, describe_cluster
from actors.broker.startup.run_files import Running, running, running_at
from actors.broker.startup.starting import starting
from actors.broker.storage.owner_records import recorded_owner
from actors.tools.commands.changing import is_changing
from cluster.client.address import DEFAULT_URL, URL_VARIABLE, has_tls, join_url, parse_address, parse_url
from cluster.config import Config, load_config, read_yaml
from cluster.errors import ConfigError, KittiwakeError, MisplacedDataError
from cluster.helpers.files import exists

CONFIG_VARIABLE = "KITTIWAKE_CONFIG"


def given_config(path: str | None) -> str | None:
    """Return the value of --config, falling back to KITTIWAKE_CONFIG, or None if neither is set."""
    return path or os.environ.get(CONFIG_VARIABLE) or None


def given_file(path: str | None) -> str | None:
    """Return the result of `given_config` if it names a file, and not a running cluster."""
    given = given_config(path)
    return given if given is not None and Path(given).expanduser().is_file() else None


def chosen_config(path: str | None, *, surely: bool = True, guarded: bool = True, reads_areas: bool = False) -> Config:
    """Return the configuration of the selected cluster, or the defaults if none is named or running.

    Args:
        path: The value of --config: a YAML file, or the data directory or name of a running cluster.
        surely: If False, return the defaults when the choice is ambiguous. For commands that need no cluster.
        guarded: Passed to `load_config`.
        reads_areas: Likewise. Only a command that uses the filters of conditions or sinks needs it.

    Raises:
        KittiwakeError: Several clusters are running and the choice is ambiguous.
        ConfigError: The configuration file is invalid.
    """
    given = given_config(path)
    if given is not None:
        config = named_config(given, guarded=guarded, reads_areas=reads_areas)
        return named(config) if surely else config
    clusters = running()
    try:
        chosen = choose(clusters, "--config NAME", _default_directory, _default_address)
    except KittiwakeError:
        if surely:
            raise
        chosen = None
    if chosen is None:
        return named(default_config()) if surely else default_config()
    if surely:
        named(chosen.config)
        _name_others(chosen, [f"--config {spelling(other, clusters)}" for other in clusters if other is not chosen])
    return chosen.config


def default_config() -> Config:
    """Return the default settings, with the name of the cluster that has last used the default data directory."""
    config = load_config(None)
    with contextlib.suppress(OSError):
        if (owner := recorded_owner(config.directory)) is not None:
            return replace(config, name=owner.name)
    return config


def named(config: Config) -> Config:
    """Print the cluster's name if the command is going to change the cluster, and return `config`."""
    if is_changing():
        _report(describe_cluster(config))
    return config


def chosen_url() -> str:
    """Return the cluster URL to use if neither --url nor KITTIWAKE_URL is set. Raises like `chosen_config`."""
    given = given_config(None)
    if given is not None:
        config = named_config(given)
        if config.is_detached:
            return _detached_url(config)
        cluster = running_in(config.directory, running())
        return configured_url(config) if cluster is None else _url_of(cluster)
    clusters = running()
    cluster = choose(clusters, "--url URL", _default_address, _default_directory)
    if cluster is None:
        return next((cluster.url for cluster in starting()), DEFAULT_URL)
    _name_others(cluster, [f"--url {_url_of(other)}" for other in clusters if other is not cluster])
    url = _detached_url(cluster.config) if cluster.config.is_detached else _url_of(cluster)
    if not _default_address(cluster):
        _report(f"cluster {cluster.run.name!r} at {url}")
    return url


def named_config(given: str, *, guarded: bool = True, reads_areas: bool = False) -> Config:
    """Return the configuration in a YAML file, or that of the running cluster with this data directory or name.

    Raises:
        ConfigError: No such file or cluster exists, or the file is invalid.
    """
    path = Path(given).expanduser()
    if exists(path) and path.is_file():
        if read_yaml(path) is None and (cluster := started_with(path)) is not None:
            return cluster.config  # the file has been emptied, and the defaults would select another cluster
        try:
            return file_config(path, guarded=guarded, reads_areas=reads_areas)
        except MisplacedDataError:
            if (cluster := started_with(path) or _started_before_move(path)) is None:
                raise
            return cluster.config  # it uses those data, and must be stopped before they can be moved
    clusters = running()
    called = [one for one in clusters if one.run.name == given]
    if path.is_dir():
        if (cluster := running_in(path, clusters)) is not None:
            return cluster.config
        if not called:
            raise click.BadParameter(f"{given} is a folder in which no cluster runs{these_run(clusters)}")
    if len(called) > 1:
        raise KittiwakeError(f"several clusters are called {given!r}{these_run(called)}")
    if not called and not exists(path):
        raise ConfigError(f"{given}: there is no such file, and no cluster of this name runs{these_run(clusters)}")
    return called[0].config if called else load_config(given)


def file_config(
    path: str | Path | None, directory: Path | None = None, *, guarded: bool = True, reads_areas: bool = False
) -> Config:
    """Load a configuration file, and check that its data directory is its own, unless --directory overrides that.

    Raises:
        ConfigError: The file is invalid.
        ForeignDataError: The command would change another cluster. One that only reads gets a warning.
    """
    if path is None:
        return default_config()
    config = load_config(
        path, guarded=guarded, reads_areas=reads_areas, checks_location=directory is None, remark=_report
    )
    if directory is not None:
        return config
    check_running_directory(config, path)
    try:
        with contextlib.suppress(PermissionError):  # the command may not need the directory
            check_data_directory(config, path)
    except ForeignDataError as error:
        if is_changing():
            raise
        _report(str(error))
    return config


def check_running_directory(config: Config, path: str | Path | None) -> None:
    """Raise MisplacedDataError if the file's cluster runs with data under its own working directory instead.

    Releases up to 0.26 took a relative `data_directory` from there. `load_config` notices that only if the command has
    the same working directory. An edited `data_directory` does not lead from there to the cluster's data, and passes.
    """
    if path is None or (relative := _relative_directory(path)) is None or (cluster := started_with(Path(path))) is None:
        return
    used, folder = cluster.config.directory.resolve(), working_directory(cluster.run.pid)
    if folder is None or used != (folder / relative).resolve() or used == config.directory.resolve():
        return
    owner = recorded_owner(used)
    if owner is not None and owner.file_directory not in (None, str(used)):
        return  # --directory has selected the data
    raise MisplacedDataError(
        f"{path}: data_directory is {config.directory}, but cluster {cluster.run.name!r} runs with this file and has "
        f"its data in {used}, under its working directory. Set data_directory to {used}, or stop the cluster and then "
        f"move the data to {config.directory}"
    )


def _relative_directory(path: str | Path) -> Path | None:
    """Return `data_directory` as it is written in a valid configuration file, if it is relative."""
    written = (read_yaml(path) or {}).get("data_directory")
    directory = None if written is None else Path(str(written)).expanduser()
    return None if directory is None or directory.is_absolute() else directory


def choose(found: list[Running], option: str, *usual: Callable[[Running], bool]) -> Running | None:
    """Select one of the running clusters, or return None if there are none.

    Args:
        option: The option to suggest in the error message.
        usual: Predicates that identify the default cluster, in order of priority.

    Raises:
        KittiwakeError: Several clusters are running and the choice is ambiguous.
    """
    if len(found) < 2:
        return found[0] if found else None
    for fits in (_is_at_variable, *usual):
        fitting = [one for one in found if fits(one)]
        if len(fitting) == 1:
            return fitting[0]
    raise KittiwakeError(f"{len(found)} clusters are running here; select one: {option}{these_run(found)}")


def running_in(directory: Path, found: list[Running]) -> Running | None:
    """Return the running cluster that uses this data directory, resolving symbolic links."""
    listed = (one for one in found if one.config.directory.resolve() == directory.resolve())
    return next(listed, None) or running_at(directory.absolute())


def started_with(path: Path) -> Running | None:
    """Return the running cluster that was started with this configuration file, unless there are several."""
    found = [one for one in running() if one.run.file and Path(one.run.file.path or "").resolve() == path.resolve()]
    return found[0] if len(found) == 1 else None


def _started_before_move(path: Path) -> Running | None:
    """Return the cluster that runs in the file's `data_directory` under the working directory, if the file was moved.

    The cluster must have the file's name, and its own file must be gone. Otherwise this may be a copy for another one.
    """
    cluster = None if (relative := _relative_directory(path)) is None else running_at(relative.absolute())
    if cluster is None or cluster.run.file is None or cluster.run.file.path is None:
        return None
    name = load_config(path, guarded=False, reads_areas=False, checks_location=False).name
    return cluster if cluster.run.name == name and not exists(Path(cluster.run.file.path)) else None


def spelling(one: Running, found: list[Running]) -> str:
    """Return the --config value that selects a cluster: its name, or its data directory if the name is not unique."""
    names = [each.run.name for each in found]
    return one.run.name if names.count(one.run.name) == 1 else str(one.config.directory)


def these_run(found: list[Running]) -> str:
    return "".join(f"\n  {spelling(one, found)}  at {_url_of(one)}, data in {one.config.directory}" for one in found)


def _name_others(one: Running, options: list[str]) -> None:
    """If other clusters are running, print which one was selected and the options that select the others."""
    if options:
        _report(f"this is cluster {one.run.name!r}; others run here: {', '.join(options)}")


def _report(line: str) -> None:
    context = click.get_current_context(silent=True)
    reported = set() if context is None else context.find_root().meta.setdefault(__name__, set())
    if line not in reported:
        reported.add(line)
        click.echo(f"kittiwake: {line}", err=True)


def _default_directory(one: Running) -> bool:
    return running_in(load_config(None).directory, [one]) is not None


def _default_address(one: Running) -> bool:
    return _serves(one, DEFAULT_URL)


def _is_at_variable(one: Running) -> bool:
    url = os.environ.get(URL_VARIABLE)
    return bool(url) and _serves(one, str(url))


def clusters_at(*urls: str) -> list[Running]:
    """Return this user's clusters on this machine that serve any of the URLs."""
    return [one for one in running() if any(_serves(one, url) for url in urls)]


def _serves(one: Running, url: str) -> bool:
    """Return whether any address in the URL belongs to the cluster."""
    try:
        wanted = {_from_here(*address) for address in parse_url(url)}
    except KittiwakeError:
        return False
    return not wanted.isdisjoint(_addresses_of(one))


def _addresses_of(one: Running) -> list[tuple[str, int]]:
    return [_from_here(*address) for endpoint in one.run.endpoints for address in parse_url(endpoint)]


def _from_here(host: str, port: int) -> tuple[str, int]:
    """Replace a wildcard host or `localhost` with the loopback address."""
    return {"0.0.0.0": "127.0.0.1", "": "127.0.0.1", "localhost": "127.0.0.1", "::": "::1"}.get(host, host), port


def _url_of(one: Running) -> str:
    if not one.run.endpoints:
        return configured_url(one.config)
    return join_url(_addresses_of(one), tls=has_tls(one.run.endpoints[0]))


def _detached_url(config: Config) -> str:
    """Return the advertised URL, or else the current addresses of the connection points, which can move."""
    import asyncio

    from actors.broker.clients.admin_client import read_status

    if config.client_port.advertise is not None:
        return configured_url(config)
    status = asyncio.run(read_status(config))
    addresses = [_from_here(*parse_address(address)) for address in client_addresses(config, status)]
    if not addresses:
        raise KittiwakeError(f"cluster {config.name!r} has no connection point that accepts clients")
    return join_url(addresses, tls=config.client_port.tls is not None)


def configured_url(config: Config) -> str:
    """Return the address at which a cluster with this configuration accepts clients."""
    port = config.client_port
    if port.advertise is not None:
        return join_url([parse_address(port.advertise)], tls=port.tls is not None)
    return join_url([_from_here(port.host, port.port)], tls=port.tls is not None) if port.port else DEFAULT_URL
