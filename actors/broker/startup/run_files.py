"""The registry of the clusters that run on this machine.

Each cluster writes `run.json` to its data directory, with the coordinator's address, the active configuration and the
cluster's secret (hence mode 0600). A symbolic link in a per-user folder lets commands find the cluster without knowing
its configuration. Dangling links are removed when the folder is scanned. A `run.json` that was copied with its
folder is ignored, because it describes the original.

For a detached cluster, `run.json` is only this machine's cache of the record in the store (`run_record.py`).
"""

import contextlib
import hashlib
import logging
import os
import socket
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from actors.broker.process.process_table import started_at
from cluster.config import Config, config_from, load_config
from cluster.config.removed import without_removed
from cluster.config.sections import DATA_FILE
from cluster.errors import ConfigError, KittiwakeError
from cluster.helpers.files import exists, replace_file

log = logging.getLogger("kittiwake")
RUN_FILE = "run.json"
CONNECT_S = 0.5
"""Connection timeout after which a coordinator is considered dead."""


class ConfigFile(msgspec.Struct):
    """The configuration file with which `kittiwake up` or `kittiwake edge` has started a cluster."""

    path: str | None
    """The absolute path, or None if the command had no file."""
    fingerprints: dict[str, str]
    """A hash of each setting as it was in the file at the start."""
    has_uplink: bool = False
    version: int = 0
    """The latest reload that the launcher has applied to `run.json` and the web server."""
    web_files: dict[str, str] = {}
    """A hash of each file that the web server has read, as of that reload, by its setting."""


class RunFile(msgspec.Struct):
    """The content of `run.json`, which commands need to reach a running cluster."""

    name: str
    pid: int
    """The pid of the process that launched the cluster, such as `kittiwake up`. 0 for a detached cluster."""
    host: str
    port: int
    secret: str
    endpoints: list[str]
    """The URLs of the connection points at startup."""
    started: int | None = None
    """The launcher's start time in kernel ticks since boot, to detect pid reuse. None in older files."""
    settings: dict[str, Any] | None = None
    """The active configuration."""
    ending: bool = False
    """Whether the cluster is already shutting down, so that another signal would skip the clean shutdown."""
    policy: dict[str, Any] | None = None
    """The scaling policy of a detached cluster."""
    file: ConfigFile | None = None
    """None for a detached cluster, and for one that a program has started."""

    def __post_init__(self) -> None:
        # An earlier release may have written the file or the record.
        self.settings = self.settings and without_removed(self.settings)
        self.policy = self.policy and without_removed(self.policy)

    def __repr__(self) -> str:
        """Omit the secret, and the settings, in which `store.url` may contain a password."""
        return f"RunFile(name={self.name!r}, pid={self.pid}, host={self.host!r}, port={self.port})"


class Running(NamedTuple):
    """A cluster that runs on this machine. `config` holds the defaults if its `run.json` has no settings."""

    run: RunFile
    config: Config

    def __str__(self) -> str:
        return f"{self.run.name!r} ({', '.join(self.run.endpoints) or 'detached'}; data in {self.config.directory})"


def run_path(config: Config) -> Path:
    return config.directory / RUN_FILE


def links() -> Path:
    """Return the folder that holds a link to the `run.json` of each of this user's running clusters."""
    state = os.environ.get("XDG_STATE_HOME") or "~/.local/state"
    return Path(state).expanduser() / "kittiwake" / "running"


def write_run_file(config: Config, run: RunFile) -> None:
    """Write the cluster's `run.json` atomically, and link to it from the folder that lists this user's clusters."""
    config.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    path = run_path(config).absolute()
    _write(path, msgspec.structs.replace(run, started=started_at(run.pid), settings=msgspec.to_builtins(config)))
    try:
        links().mkdir(mode=0o700, parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):  # left by an earlier run
            _link_to(path).symlink_to(path)
    except OSError as error:
        log.warning(
            "%s can't be written to (%s): status, stop and others find this cluster only with --config %s",
            links(),
            error.strerror,
            config.directory,
        )


def mark_ending(config: Config) -> None:
    with contextlib.suppress(KittiwakeError, OSError):
        run = read_run_file(config)
        if run.pid == os.getpid():
            _write(run_path(config), msgspec.structs.replace(run, ending=True))


def remove_run_file(config: Config) -> None:
    """Remove `run.json` if this process wrote it. A failed start must not remove another cluster's file."""
    _remove_if_written_by(config, os.getpid())


def forget_run_file(config: Config) -> None:
    """Remove this machine's cached record of a detached cluster."""
    with contextlib.suppress(OSError):
        _remove_if_written_by(config, 0)


def _remove_if_written_by(config: Config, pid: int) -> None:
    path = run_path(config).absolute()
    with contextlib.suppress(KittiwakeError):
        if read_run_file(config).pid == pid:
            path.unlink(missing_ok=True)
            with contextlib.suppress(OSError):
                _link_to(path).unlink()


def read_run_file(config: Config) -> RunFile:
    """Read the `run.json` of the cluster with this configuration. Raises KittiwakeError if missing or corrupt."""
    path = run_path(config)
    try:
        return run_file_in(config.directory)
    except FileNotFoundError:
        others = ", ".join(map(str, running()))
        raise KittiwakeError(
            f"no cluster {config.name!r} runs here, with data in {config.directory} (`kittiwake up` starts one)"
            + (f"; running: {others}" if others else "")
        ) from None
    except (OSError, msgspec.DecodeError) as error:
        raise KittiwakeError(f"{path} is unreadable: {error}") from error


def run_file_in(directory: Path) -> RunFile:
    """Read the `run.json` in a directory. Raises DecodeError or OSError; FileNotFoundError also for a copied one."""
    run = _read(directory)
    if _is_copy(run, directory):
        raise FileNotFoundError(f"{directory / RUN_FILE} is a copy")
    return run


def _is_copy(run: RunFile, directory: Path) -> bool:
    """Return whether the same run is still in the directory that the file records, and that is another directory.

    A different path proves nothing: the folder may have been moved, or be mounted elsewhere in a container.
    """
    recorded = Path(os.path.expanduser((run.settings or {}).get("data_directory", "")))
    with contextlib.suppress(OSError, msgspec.DecodeError):
        if recorded.is_absolute() and not recorded.samefile(directory):
            original = _read(recorded)
            # After a move, a reload writes `run.json` to the former path again.
            is_moved = exists(directory / DATA_FILE) and not exists(recorded / DATA_FILE)
            return (original.pid, original.started) == (run.pid, run.started) and not is_moved
    return False


def listed_directories() -> list[Path]:
    """Return the data directories of this user's running clusters, and of those that ended without a clean stop."""
    paths = {run_path(load_config(None)).absolute()}  # also if its link could not be written
    with contextlib.suppress(OSError):
        for link in links().iterdir():
            if exists(link):
                paths.add(link.readlink())
            else:
                link.unlink(missing_ok=True)
    return [path.parent for path in sorted(paths)]


def running() -> list[Running]:
    found = [one for directory in listed_directories() if (one := running_at(directory)) is not None]
    return sorted(found, key=lambda one: (one.run.name, one.config.data_directory))


def running_at(directory: Path) -> Running | None:
    """Return the cluster that is running in this data directory, or None.

    This also finds a cluster that is missing from the user's list of running clusters.
    """
    with contextlib.suppress(OSError, msgspec.DecodeError):
        run = run_file_in(directory)
        one = Running(run, _settings_of(run, directory))
        if is_up(one):
            return one
    return None


def is_up(cluster: Running) -> bool:
    """Return whether the cluster that wrote this `run.json` is still running.

    A cluster normally stops with its launcher. On an external Ray cluster it can outlive the launcher, and counts as
    running if its coordinator accepts a connection. A detached cluster counts as running until a command finds no
    record of it in the store.
    """
    if is_process(cluster.run) or (cluster.config.is_detached and not cluster.run.pid):
        return True
    if cluster.config.ray.address is None:
        return False
    try:
        socket.create_connection((cluster.run.host, cluster.run.port), CONNECT_S).close()
    except OSError:
        return False
    return True


def is_process(run: RunFile) -> bool:
    """Return whether the process that wrote this `run.json` is still running, allowing for pid reuse."""
    started = started_at(run.pid)
    return started is not None and run.started in (None, started)


def _read(directory: Path) -> RunFile:
    return msgspec.json.decode((directory / RUN_FILE).read_bytes(), type=RunFile)


def _write(path: Path, run: RunFile) -> None:
    replace_file(path, msgspec.json.encode(run), durable=False)  # describes processes, which a power loss ends


def _settings_of(run: RunFile, directory: Path) -> Config:
    """Return the configuration in a `run.json`, or the defaults if it is missing or from an incompatible version."""
    config = load_config(None)
    if run.settings is not None:
        with contextlib.suppress(ConfigError):
            # An earlier release may have started the cluster with open ports that this one would refuse.
            config = config_from(run.settings, guarded=False, checks_filters=False)
    return msgspec.structs.replace(config, name=run.name, data_directory=str(directory))


def _link_to(path: Path) -> Path:
    return links() / hashlib.sha256(os.fsencode(path)).hexdigest()[:32]
