"""Which clusters run on this machine: the run file of each, and a folder of links to them.

The run file `run.json` in a data directory (mode 0600, it holds the cluster's secret) tells where the coordinator
listens and which settings are in force. A link to it in a folder of the user's has commands find a cluster that was
started with another configuration than theirs. A link whose run file is gone is removed by whoever meets it.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import socket
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from cluster.config import Config, config_from, load_config
from cluster.errors import ConfigError, KittiwakeError

log = logging.getLogger("kittiwake")
RUN_FILE = "run.json"
CONNECT_S = 0.5
"""How long a coordinator may take to accept a connection before it is held for gone."""


class RunFile(msgspec.Struct):
    """What other commands need to reach the cluster.

    pid, started: of the process that keeps it up (`kittiwake up`), and when the kernel began it, in its ticks since the
                  machine started: the number may have gone to another process. None in files of older versions.
    endpoints:    the URLs of its connection points when it came up.
    settings:     the configuration in force, as a document.
    ending:       it is being ended: a further signal would end it at once, with nothing put away.
    """

    name: str
    pid: int
    host: str
    port: int
    secret: str
    endpoints: list[str]
    started: int | None = None
    settings: dict[str, Any] | None = None
    ending: bool = False


class Running(NamedTuple):
    """A cluster that runs on this machine. config: its settings, or the defaults where its run file has none."""

    run: RunFile
    config: Config

    def __str__(self) -> str:
        return f"{self.run.name!r} ({', '.join(self.run.endpoints)}; data in {self.config.directory})"


def run_path(config: Config) -> Path:
    """Return where the run file of a cluster is."""
    return config.directory / RUN_FILE


def links() -> Path:
    """Return the folder with a link to each run file of this user's clusters."""
    state = os.environ.get("XDG_STATE_HOME") or "~/.local/state"
    return Path(state).expanduser() / "kittiwake" / "running"


def write_run_file(config: Config, run: RunFile) -> None:
    """Put the file there, whole or not at all, and a link to it where other commands look."""
    config.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    path = run_path(config).absolute()
    _write(path, msgspec.structs.replace(run, started=started_at(run.pid), settings=msgspec.to_builtins(config)))
    try:
        links().mkdir(mode=0o700, parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):  # the link is from an earlier run
            _link_to(path).symlink_to(path)
    except OSError as error:
        log.warning(
            "%s can't be written to (%s): status, stop and others find this cluster only with --config %s",
            links(),
            error.strerror,
            config.directory,
        )


def mark_ending(config: Config) -> None:
    """Have the run file say that the cluster is being ended, if this process has written it."""
    with contextlib.suppress(KittiwakeError, OSError):
        run = read_run_file(config)
        if run.pid == os.getpid():
            _write(run_path(config), msgspec.structs.replace(run, ending=True))


def remove_run_file(config: Config) -> None:
    """Remove the file if this process has written it; that of another cluster, found by a start that failed, stays."""
    path = run_path(config).absolute()
    with contextlib.suppress(KittiwakeError):
        if read_run_file(config).pid == os.getpid():
            path.unlink(missing_ok=True)
            with contextlib.suppress(OSError):
                _link_to(path).unlink()


def read_run_file(config: Config) -> RunFile:
    """Return what the running cluster of this configuration has written. Raises KittiwakeError if there is none."""
    path = run_path(config)
    try:
        return msgspec.json.decode(path.read_bytes(), type=RunFile)
    except FileNotFoundError:
        others = ", ".join(map(str, running()))
        raise KittiwakeError(
            f"no cluster {config.name!r} runs here, with data in {config.directory} (`kittiwake up` starts one)"
            + (f"; running: {others}" if others else "")
        ) from None
    except (OSError, msgspec.DecodeError) as error:
        raise KittiwakeError(f"{path} is unreadable: {error}") from error


def running() -> list[Running]:
    """Return the clusters that run on this machine, those of this user, by name."""
    paths = {run_path(load_config(None)).absolute()}  # clusters of older versions make no link
    with contextlib.suppress(OSError):
        for link in links().iterdir():
            if link.exists():
                paths.add(link.readlink())
            else:
                link.unlink(missing_ok=True)
    found = [one for path in sorted(paths) if (one := running_at(path.parent)) is not None]
    return sorted(found, key=lambda one: (one.run.name, one.config.data_directory))


def running_at(directory: Path) -> Running | None:
    """Return the cluster that runs with this data directory, whether or not there is a link to it."""
    with contextlib.suppress(OSError, msgspec.DecodeError):
        run = msgspec.json.decode((directory / RUN_FILE).read_bytes(), type=RunFile)
        one = Running(run, _settings_of(run, directory))
        if is_up(one):
            return one
    return None


def is_up(cluster: Running) -> bool:
    """Tell whether a cluster that has left a run file is still there.

    It ends with the process that keeps it up, unless it runs on a Ray cluster that was there before: then its
    coordinator must take a connection.
    """
    if is_process(cluster.run):
        return True
    if cluster.config.ray.address is None:
        return False
    try:
        socket.create_connection((cluster.run.host, cluster.run.port), CONNECT_S).close()
    except OSError:
        return False
    return True


def is_process(run: RunFile) -> bool:
    """Tell whether the process that wrote a run file still runs; its number may have gone to another process."""
    started = started_at(run.pid)
    return started is not None and run.started in (None, started)


def started_at(pid: int) -> int | None:
    """Return when a process began, in the kernel's ticks since the machine started; None if there is none."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    state, *fields = stat.rpartition(")")[2].split()  # the process's name, in brackets, may itself hold brackets
    return None if state == "Z" else int(fields[18])


def _write(path: Path, run: RunFile) -> None:
    temporary = path.with_suffix(".new")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(msgspec.json.encode(run))
    temporary.replace(path)


def _settings_of(run: RunFile, directory: Path) -> Config:
    """Return the configuration of a cluster; the defaults where it does not say, or is of another version."""
    config = load_config(None)
    if run.settings is not None:
        with contextlib.suppress(ConfigError):
            config = config_from(run.settings)
    return msgspec.structs.replace(config, name=run.name, data_directory=str(directory))


def _link_to(path: Path) -> Path:
    return links() / hashlib.sha256(os.fsencode(path)).hexdigest()[:32]
