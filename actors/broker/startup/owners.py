"""Records which cluster owns a data directory, a matched output and a table, and keeps other clusters out of them.

    owner.json               in the data directory; with a store also a document there
    _kittiwake/owner.json    in the matched output
    _owner/TABLE/owner.json  in the lake, whose tables may belong to different clusters
    _owner/owner.json        written by 0.25 for the whole lake. Its owner replaces it with the records of its tables

Data without a readable record are adopted. A name cannot distinguish a renamed cluster from a second one, and an id
cannot distinguish a moved cluster from a copy. So the check is whether the recorded owner *is still there*:

* A data directory is another's while that cluster runs in it, or while its configuration file still names it.
* An output or a table belongs to an id, which stays with the data directory or the store, also in a backup and after
  `--fresh`. A copy with another name gets a new id. A copy with the same name may continue for a stopped original.

An original on another machine is seen only through the output. `cluster/output/leases.py` finds out whether it runs,
and otherwise protects it from its successor's retention.
"""

import logging
import os
import secrets
import socket
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from actors.broker.process.logs import account
from actors.broker.startup.run_files import is_process, running_at
from actors.broker.storage.owner_records import (
    OUTPUT_LIMITS,
    OWNER_FILE,
    Owner,
    is_inside,
    leases_in,
    read_owner,
    recorded_owner,
    write_owner,
)
from cluster.config import Config, load_config
from cluster.config.pipeline import RESERVED_SUFFIXES, aggregate_name
from cluster.config.sections import DATA_FILE
from cluster.errors import ConfigError, KittiwakeError
from cluster.helpers.files import exists, replace_file

if TYPE_CHECKING:
    from cluster.output.disk import Disk
    from cluster.output.leases import Leases

log = logging.getLogger("kittiwake")
LAKE_FOLDER = "_owner"
TABLE_LIMITS = ("rows_retention_s", "aggregates_retention_s")


class ForeignDataError(KittiwakeError):
    """The configuration names data that belong to another cluster."""


def check_data_directory(config: Config, path: str | Path | None, *, fresh: bool = False) -> None:
    """Raise ForeignDataError if the data directory in the configuration file `path` is another cluster's.

    Args:
        fresh: The caller will erase the data, so a mere doubt suffices.
    """
    directory, file = config.directory, os.path.abspath(path) if path else None
    owner, cluster = recorded_owner(directory), running_at(directory.absolute())
    is_moved = owner is not None and owner.directory != os.path.realpath(directory)  # or copied
    if cluster is not None and is_process(cluster.run):  # its release may keep no record
        started = cluster.run.file.path if cluster.run.file else None
        if cluster.run.name == config.name or is_moved or _is_same_file(started, file):
            return
        name, reason = cluster.run.name, "which is running"
    elif (
        owner is None
        or is_moved
        or owner.name == config.name
        or _is_same_file(file, owner.file)
        or not (file or fresh or directory == load_config(None).directory)  # --directory has made up the name
    ):
        return
    elif _is_configured(owner):
        name, reason = owner.name, f"which {owner.file} configures. To rename that cluster, edit or move that file"
    elif fresh and config.store.url is None:
        name, reason = owner.name, "which --fresh would erase. To rename that cluster, start once without --fresh"
    else:
        return
    raise ForeignDataError(
        f"{directory} holds the data of cluster {name!r}, {reason}. "
        f"Cluster {config.name!r} needs a data_directory of its own"
    )


def _is_same_file(one: str | None, other: str | None) -> bool:
    return bool(one and other and os.path.realpath(one) == os.path.realpath(other))


def _is_configured(owner: Owner) -> bool:
    """Return whether the owner's configuration file still has its name and its data directory."""
    if owner.file is None or not os.path.exists(owner.file):
        return False
    try:
        config = load_config(owner.file, guarded=False, reads_areas=False, checks_location=False)
    except ConfigError:  # it may be in the middle of an edit
        return True
    return config.name == owner.name and os.path.realpath(config.directory) in (owner.directory, owner.file_directory)


def take_data(config: Config, path: str | None, *, fresh: bool = False) -> None:
    """Record a starting cluster as the owner of its data directory and its output, and log what `fresh` will erase.

    Raises:
        ForeignDataError: One of them is another cluster's.
        OutputError, StoreError: The output or the store is unusable.
    """
    check_data_directory(config, path, fresh=fresh)
    former = recorded_owner(config.directory)
    local = _local_owner(config, path and os.path.abspath(path))
    local = replace(local, id=local.id or secrets.token_hex(8))
    owner = _with_store(config, local)
    if config.output.path is not None:
        _take_output(config, owner)
    if not config.is_detached:  # there, the directory is only a cache
        if former is not None and former.name != config.name:
            log.warning("cluster %r continues with the data of %r in %s", config.name, former.name, config.directory)
        if local != former:
            replace_file(config.directory / OWNER_FILE, msgspec.json.encode(local))
    if fresh and (config.store.url is not None or exists(config.directory / DATA_FILE)):
        erased = "the durable sessions and their queues, retained messages, and conditions and sizes set at run time"
        log.warning("--fresh, run by %s, erases %s: %s", account(), describe_cluster(config), erased)


def take_output(config: Config) -> None:
    """Like `take_data` for the output alone. A cluster without an id, such as the demo's, leaves no record."""
    if config.output.path is not None:
        _take_output(config, _with_store(config, _local_owner(config, None)))


def take_table(config: Config, lake: Disk, name: str) -> Leases | None:
    """Record the cluster as the owner of a configured table, and return its leases as `output_leases` does.

    Raises ForeignDataError, OSError or StoreError.
    """
    assert config.pipeline is not None
    owner, table = _with_store(config, _local_owner(config, None)), config.pipeline.tables[name]
    if owner.id and (whole := read_owner(lake, LAKE_FOLDER)) and not _is_foreign(lake, whole, owner, config):
        for one in {*config.pipeline.tables, *unrecorded_tables(lake)} - set(lake.names(LAKE_FOLDER)):
            write_owner(lake, f"{LAKE_FOLDER}/{one}", whole)
        lake.remove(f"{LAKE_FOLDER}/{OWNER_FILE}")
    # Another cluster's table may have the name of these aggregates. The other derived names are reserved.
    names = [name, *(aggregate_name(name, period) for period in table.every if period not in ("1h", "1d"))]
    for one in names:
        _check_table(lake, one, owner, config)
    former, *_ = [_take(lake, f"{LAKE_FOLDER}/{one}", owner, config) for one in names]
    if is_inside(lake, config):
        return None
    leases = leases_in(lake, f"{LAKE_FOLDER}/{name}", owner, table, TABLE_LIMITS)
    if owner.id:
        # A copy of the data directory has the same id. Here it cannot be distinguished from a move.
        is_same = former and (former.id, former.host, former.directory) == (owner.id, owner.host, owner.directory)
        leases.begin(former.host if former and not is_same else None)
    return leases


def unrecorded_tables(lake: Disk) -> list[str]:
    """Return the lake's tables that have never had an owner, apart from those whose names no cluster can configure."""
    names = set(lake.names("")) - set(lake.names(LAKE_FOLDER))
    possible = (one for one in names if one.isidentifier() and not one.endswith(RESERVED_SUFFIXES))
    return sorted(one for one in possible if "_delta_log" in lake.names(one))


def keep_dropped_table(config: Config, lake: Disk, name: str) -> None:
    """Record the cluster as the owner of a table that it has written, and no longer configures."""
    _take(lake, f"{LAKE_FOLDER}/{name}", _with_store(config, _local_owner(config, None)), config)


def check_output(config: Config, disk: Disk) -> None:
    """Raise ForeignDataError if the matched output on `disk` is another cluster's."""
    from cluster.output.manifest import FOLDER

    _check(disk, FOLDER, _with_store(config, _local_owner(config, None)), config, str(disk), "output.path")


def import_owner(_copy: Path, config: Config) -> list[str]:
    """Give a store the id of the data directory that `kittiwake store import` copies, so that it keeps its output."""
    if (former := recorded_owner(config.directory)) is not None:
        from actors.broker.storage.shared_store import open_store

        with open_store(config) as store:
            store.documents.put(OWNER_FILE, msgspec.json.encode(Owner(config.name, former.id)))
    return []


def describe_cluster(config: Config) -> str:
    """Return a phrase such as `cluster 'live', data in /srv/live`."""
    return f"cluster {config.name!r}, data in {config.directory if config.store.url is None else 'the store'}"


def _local_owner(config: Config, file: str | None) -> Owner:
    """Return the record that the data directory has once the cluster runs in it."""
    directory, former = config.directory, recorded_owner(config.directory)
    inode = directory.stat().st_ino if exists(directory) else 0
    named = file and os.path.realpath(
        load_config(file, guarded=False, reads_areas=False, checks_location=False).directory
    )
    owner = Owner(config.name, "", socket.gethostname(), os.path.realpath(directory), inode, file, named)
    if former is None:
        return owner
    if former.host == owner.host:
        is_copy = _is_elsewhere(former, owner) and not _is_same_file(file, former.file)
    else:  # the original cannot be seen from here
        is_copy = (former.directory, former.inode) != (owner.directory, inode)
    return owner if is_copy and former.name != owner.name else replace(owner, id=former.id)


def _with_store(config: Config, local: Owner) -> Owner:
    """Return the owner that the store records, if there is one. An imported cluster keeps its directory's id."""
    if config.store.url is None:
        return local
    from actors.broker.storage.shared_store import open_store

    former = recorded_owner(config.directory)
    first = Owner(config.name, local.id if former and former.name == config.name else secrets.token_hex(8))
    with open_store(config) as store:
        stored = store.documents.setdefault(OWNER_FILE, msgspec.json.encode(first))
        return replace(msgspec.json.decode(stored, type=Owner), host=store.postgres.name)


def _take_output(config: Config, owner: Owner) -> None:
    from cluster.output.disk import LocalDisk
    from cluster.output.errors import OutputError
    from cluster.output.manifest import FOLDER, STORE_MARKER

    try:
        if config.output_folder is not None:
            disk: Disk = LocalDisk(config.output_folder)
        else:
            from actors.broker.storage.output_storage import output_places  # needs pyarrow

            disk = output_places(config)[0]
        name = disk.read(STORE_MARKER).decode(errors="replace") if disk.size(STORE_MARKER) >= 0 else None
        if name is not None and (config.store.url is None or name != config.name):
            raise ForeignDataError(
                f"{disk} is the matched output of cluster {name!r}, which has a store: "
                "use a configuration with its name and store.url, or choose another output.path"
            )
        _check(disk, FOLDER, owner, config, str(disk), "output.path")
        leases = leases_in(disk, FOLDER, owner, config.output, OUTPUT_LIMITS)
        has_lease, found = owner.id and not is_inside(disk, config), read_owner(disk, FOLDER)
        if has_lease and found and found.directory and found.host != owner.host and (host := leases.probe()):
            raise ForeignDataError(
                f"{disk} is being written by cluster {found.name!r} on {host}: stop it, or choose another output.path"
            )
        former, local = _take(disk, FOLDER, owner, config), recorded_owner(config.directory)
        if has_lease:
            is_copy = config.store.url is None and local is not None and local.inode != owner.inode
            former_host = former.host if former and (former.id != owner.id or is_copy) else None
            leases.begin(former_host)
    except OSError as error:
        if config.store.url is None:
            raise OutputError(error.strerror or str(error), file=f"output.path {config.output.path}") from error
        # Such a cluster starts without object storage, but only if it has written there before.
        log.warning("cannot check the owner of output.path: %s", error)


def _check_table(lake: Disk, name: str, owner: Owner, config: Config) -> None:
    folder = f"{LAKE_FOLDER}/{name}"
    if read_owner(lake, folder) is None and lake.names(name):
        folder = LAKE_FOLDER
    _check(lake, folder, owner, config, f"table {name} in {lake}", "pipeline.to, or another name for the table")


def _check(disk: Disk, folder: str, owner: Owner, config: Config, subject: str, setting: str) -> None:
    """Raise ForeignDataError if the record in `folder` is another cluster's."""
    if (found := read_owner(disk, folder)) is not None and _is_foreign(disk, found, owner, config):
        place = f"{found.directory} on {found.host}" if found.directory else found.host
        raise ForeignDataError(
            f"{subject} belongs to cluster {found.name!r}, with data in {place}: choose another {setting}. "
            f"If that cluster will never run again, delete {folder}/{OWNER_FILE} there"
        )


def _take(disk: Disk, folder: str, owner: Owner, config: Config) -> Owner | None:
    """Record the owner in a folder that has passed `_check`, and return the former record."""
    found, owner = read_owner(disk, folder), replace(owner, inode=0, file=None, file_directory=None)
    if found != owner and owner.id:
        if found is not None and found.id != owner.id and not is_inside(disk, config):
            text = "%s was written by a cluster %r with other data, on %s; continuing it"
            log.warning(text, disk, found.name, found.host)
        write_owner(disk, folder, owner)
    return found


def _is_foreign(disk: Disk, found: Owner, owner: Owner, config: Config) -> bool:
    return not is_inside(disk, config) and not _continues(owner, found)


def _continues(owner: Owner, found: Owner) -> bool:
    """Return whether `owner` is the cluster that an output or a table records as `found`, or its successor."""
    has_name = owner.name == found.name
    if _is_elsewhere(found, owner):
        original = Path(found.directory)
        if owner.id != found.id or running_at(original) is not None:
            return False
        return has_name or not _is_configured(recorded_owner(original) or found)
    if owner.id == found.id:
        return has_name or bool(found.directory)  # in a store, another name is another schema
    # It has lost its data directory, as a container without a volume does, or it is a command on a machine without one.
    return has_name and (owner.host == found.host or owner.directory == found.directory != "" or not owner.id)


def _is_elsewhere(recorded: Owner, owner: Owner) -> bool:
    """Return whether a recorded cluster still has its data on this machine, in another directory than `owner`."""
    if recorded.host != owner.host or recorded.directory in ("", owner.directory):
        return False
    try:
        there = recorded_owner(Path(recorded.directory))
    except PermissionError:
        return True
    return there is not None and there.id == recorded.id and os.path.realpath(recorded.directory) != owner.directory
