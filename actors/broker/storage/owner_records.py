"""Reads and writes the records that name the owner of data. `startup/owners.py` decides who may be the owner."""

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from cluster.config import Config

if TYPE_CHECKING:
    from cluster.output.disk import Disk
    from cluster.output.leases import Leases

OWNER_FILE = "owner.json"
OUTPUT_LIMITS = ("retention_age_s", "retention_bytes")


class Owner(msgspec.Struct, frozen=True):
    name: str
    id: str = ""
    """Empty for a cluster that this release has not started yet."""
    host: str = ""
    """The machine's name, or the server and database of the store."""
    directory: str = ""
    """The real path of the data directory. Empty for a store."""
    inode: int = 0
    """The directory's inode, which identifies a volume in containers with changing host names."""
    file: str | None = None
    """The configuration file of the last start, if it had one. It may be a link, beside which its other files are."""
    file_directory: str | None = None
    """The data directory in that file, which `--directory` may have overridden."""


def recorded_owner(directory: Path) -> Owner | None:
    """Return the owner that a data directory records. Raises PermissionError."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError, msgspec.DecodeError):
        return msgspec.json.decode((directory / OWNER_FILE).read_bytes(), type=Owner)
    return None


def output_leases(config: Config, disk: Disk) -> Leases | None:
    """Return the leases of a started cluster's output, unless that is in its data directory. Raises StoreError."""
    from cluster.output.manifest import FOLDER

    if is_inside(disk, config):
        return None
    if config.store.url is None:
        owner = recorded_owner(config.directory)
    else:
        from actors.broker.storage.shared_store import read_document

        stored = read_document(config, OWNER_FILE)
        owner = msgspec.json.decode(stored, type=Owner) if stored else None
    return leases_in(disk, FOLDER, owner or Owner(config.name), config.output, OUTPUT_LIMITS)


def rival_host(config: Config, disk: Disk) -> str | None:
    """Return the machine of a cluster that has taken the output since this one started. Raises OSError."""
    from cluster.output.manifest import FOLDER

    if config.store.url is not None or is_inside(disk, config):  # with a store, the output may be unreachable
        return None
    own, found = recorded_owner(config.directory), read_owner(disk, FOLDER)
    return found.host if own and found and (own.id, own.host) != (found.id, found.host) else None


def leases_in(disk: Disk, folder: str, owner: Owner, settings: object, limits: tuple[str, ...]) -> Leases:
    from cluster.output.leases import Leases

    key = owner.id and f"{owner.id}-{owner.inode}"  # a copy of the data directory has the same id
    return Leases(disk, folder, key, {name: getattr(settings, name) for name in limits})


def read_owner(disk: Disk, folder: str) -> Owner | None:
    with contextlib.suppress(FileNotFoundError, msgspec.DecodeError):
        return msgspec.json.decode(disk.read(f"{folder}/{OWNER_FILE}"), type=Owner)
    return None


def write_owner(disk: Disk, folder: str, owner: Owner) -> None:
    from cluster.output.disk import write_shared

    write_shared(disk, folder, OWNER_FILE, msgspec.json.encode(owner))


def is_inside(disk: Disk, config: Config) -> bool:
    from cluster.output.disk import LocalDisk

    return isinstance(disk, LocalDisk) and disk.root.resolve().is_relative_to(config.directory.resolve())
