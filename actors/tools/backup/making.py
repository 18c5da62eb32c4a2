"""Writes the backup of a cluster, whether or not it is running.

The databases are copied before the end of the matched output, the dead letters and the users. The backup therefore has
whatever the databases refer to.
"""

import contextlib
import os
import sqlite3
import tempfile
import zipfile
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import msgspec
import yaml

from actors.broker.startup.run_files import running_at
from actors.broker.storage.commit_records import read_record
from actors.broker.storage.damage import plain_files, read_checked
from actors.broker.storage.database import DamagedFile
from actors.broker.storage.listed_users import LISTED_FILE
from actors.broker.storage.ngsi_key import NGSI_KEY
from actors.broker.storage.owner_records import OWNER_FILE, Owner
from actors.broker.storage.pending_erasures import PENDING_ERASURES
from actors.broker.storage.session_store import empty_log, session_files
from actors.broker.storage.start_check import check_copies, database_records
from actors.broker.storage.store import AUTOSCALER_FILE
from actors.broker.storage.stored_users import WEB_SECRET
from actors.broker.uplink import outbox_file
from actors.tools.backup.archive import (
    CONFIG_FILE,
    ArchiveReader,
    ArchiveWriter,
    BackupContents,
    BackupError,
    open_archive,
)
from actors.tools.backup.databases import copy_databases, databases_in
from actors.tools.backup.references import LAKE_FOLDER, OUTPUT_FOLDER, ReferencedFiles
from cluster.areas.files import with_zone_file
from cluster.config import USERS_FILE, Config, load_config, read_yaml
from cluster.config.pipeline import ERASED
from cluster.config.sections import ChainedCondition
from cluster.errors import ConfigError
from cluster.helpers.files import exists, sync_file, sync_folder

SMALL_FILES: Final = (AUTOSCALER_FILE, "privacy.salt", NGSI_KEY, WEB_SECRET, OWNER_FILE, PENDING_ERASURES)
"""The files of a data directory that are replaced as a whole. A store has them as documents."""


def make_backup(
    config: Config, config_path: Path | None, file: Path, *, with_output: bool = True, replaces: bool = False
) -> BackupContents:
    """Write a backup, verify it, and only then give it its name. Raises BackupError.

    Args:
        config_path: The file from which `config` was loaded. With None, the backup gets a file generated from `config`.
        replaces: Whether `file` may be an earlier backup of the same cluster.
    """
    if config.store.url is None and not databases_in(config.directory) and not exists(config.users_file):
        raise BackupError(f"{config.directory} holds no cluster's data; --config or --directory chooses the cluster")
    if not file.parent.is_dir():
        raise BackupError(f"there is no folder {file.parent}")
    _check_target(file, replaces)
    try:
        with tempfile.TemporaryDirectory(prefix=".kittiwake-backup-", dir=file.parent) as folder:
            draft = Path(folder, "backup.zip")
            with open(draft, "xb", opener=lambda path, flags: os.open(path, flags, 0o600)) as stream:
                with zipfile.ZipFile(stream, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
                    _write(ArchiveWriter(archive), config, config_path, Path(folder), with_output)
                stream.flush()
                sync_file(stream.fileno())
            with open_archive(draft) as written:
                written.verify()
                _check_target(file, replaces)
                _check_same_cluster(file, written)
            draft.replace(file)
        sync_folder(file.parent)
    except DamagedFile as error:
        raise BackupError(f"no backup was written: {error}") from error
    except sqlite3.Error as error:
        raise BackupError(f"no backup was written: {file.parent}: {error}") from error
    except OSError as error:
        raise BackupError(f"no backup was written: {error.filename or file}: {error.strerror or error}") from error
    return written.index


def _check_target(file: Path, replaces: bool) -> None:
    if os.path.lexists(file) and not replaces:
        raise BackupError(f"{file} exists; choose another name, or replace the file with --force")
    if exists(file) and not file.is_file():
        raise BackupError(f"{file} is not a regular file")
    if exists(file):
        with file.open("rb") as former:
            if former.read(2) not in (b"", b"PK"):
                raise BackupError(f"{file} is not a ZIP archive, so --force does not replace it; choose another name")


def _check_same_cluster(file: Path, new: ArchiveReader) -> None:
    """Raise BackupError if `file` is an intact archive, but not a backup of the cluster that `new` is of."""
    if not zipfile.is_zipfile(file):  # it is absent or truncated
        return
    try:
        with open_archive(file) as former:
            former_id = _cluster_id(former)
    except BackupError as error:
        raise BackupError(f"{error}. --force does not replace it; choose another name, or delete the file") from error
    # Two clusters can have the same name, and a cluster can be renamed. But one that has never started has no id.
    new_id = _cluster_id(new)
    is_same = former_id == new_id if former_id and new_id else former.index.cluster == new.index.cluster
    if not is_same:
        raise BackupError(
            f"{file} is a backup of another cluster, {former.index.cluster!r}, as of {former.index.time}. "
            "--force does not replace it; choose another name, or delete the file"
        )


def _cluster_id(archive: ArchiveReader) -> str:
    """Return the id of the cluster in a backup, or "" if it is missing or damaged."""
    if OWNER_FILE in archive.index.files:
        with contextlib.suppress(BackupError, msgspec.DecodeError):
            return msgspec.json.decode(b"".join(archive.chunks(OWNER_FILE)), type=Owner).id
    return ""


def _write(archive: ArchiveWriter, config: Config, config_path: Path | None, folder: Path, with_output: bool) -> None:
    notes: list[str] = []
    referenced = ReferencedFiles(archive, notes)
    text = _config_text(config, config_path, folder, notes)
    archive.add(CONFIG_FILE, [referenced.config_text(text, (config_path or Path(CONFIG_FILE)).absolute())])
    output = None
    if config.output.path is not None and with_output:
        from actors.tools.backup.output import OutputCopy  # needs pyarrow

        output = OutputCopy(config, archive, OUTPUT_FOLDER, notes)
        output.add_segments()
    elif config.output.path is not None:
        notes.append("the matched output was left out")
    if config.pipeline is not None:
        notes.append("the pipeline's tables were left out; a restored cluster builds new ones from its matched output")
        _add_erasures(archive, config, notes)
    time = datetime.now(UTC).isoformat(timespec="seconds")
    if config.store.url is None:
        directory, users = config.directory, config.users_file.absolute()
        records = database_records(directory)
        databases = copy_databases(directory, folder)
        check_copies(folder, records, outbox_file.LAYOUT)
        for path in session_files(folder):
            empty_log(path)  # a restore edits the tables
    else:
        from actors.tools.backup.store import export_store  # needs psycopg

        directory, users = folder, folder / USERS_FILE
        export_store(config, folder, SMALL_FILES, None if output is None else output.log_name(config))
        databases = databases_in(folder)
        if output is not None:
            output.use_export(folder)
    if output is not None:
        output.finish()
    # Sorting puts each file of dead letters before its rotated predecessor. An unfinished last line is cut off.
    letters = sorted(path for path in plain_files(directory) if ".jsonl" in path.name)
    for path in (*letters, *(directory / name for name in (*SMALL_FILES, LISTED_FILE))):
        if (content := read_checked(path, is_owner=False)) is not None:
            archive.add(path.name, [content[: content.rfind(b"\n") + 1] if path in letters else content])
        elif read_record(path):
            notes.append(f"{path.name} is damaged, and was left out")
    if exists(users):
        referenced.add_users(users)
    elif config.users is not None:
        notes.append(f"there are no users, although the configuration names {config.users_file}")
    for path in databases:
        archive.add_file(path.name, path)
    archive.finish(config.name, time, notes)


def _add_erasures(archive: ArchiveWriter, config: Config, notes: list[str]) -> None:
    """Add the lake's requests to erase devices, without which the new tables would load the erased readings again."""
    try:
        from actors.services.pipeline.places import settings_of
        from cluster.output.disk import open_disk

        lake = open_disk(settings_of(config).to)
        requests = {name: lake.read(f"{ERASED}/{name}") for name in lake.names(ERASED) if name[0].isalnum()}
    except (OSError, ValueError, ImportError) as error:  # this must not cost the night's backup
        notes.append(f"the record of erased devices was left out, so erase them again after a restore: {error}")
        return
    for name, content in requests.items():
        archive.add(f"{LAKE_FOLDER}/{ERASED}/{name}", [content])


def _config_text(config: Config, path: Path | None, folder: Path, notes: list[str]) -> bytes:
    if path is not None:
        try:
            if read_yaml(path) is None:
                raise ConfigError(f"{path} is empty")
            load_config(path, guarded=False, checks_location=False)
            return path.read_bytes()
        except ConfigError as error:
            notes.append(f"{CONFIG_FILE} has the running cluster's settings, without an uplink's, because: {error}")
            config = running.config if (running := running_at(config.directory)) else config  # it has the zones
    conditions = {name: _with_zone_file(one, folder) for name, one in config.conditions.items()}
    return _generated(msgspec.structs.replace(config, conditions=conditions))


def _with_zone_file(condition: str | ChainedCondition, folder: Path) -> str | ChainedCondition:
    """Move a condition's zones to a file in `folder`, because they can exceed the size of a configuration file."""
    if isinstance(condition, ChainedCondition):
        return msgspec.structs.replace(condition, filter=with_zone_file(condition.filter, folder))
    return with_zone_file(condition, folder)


def _generated(config: Config) -> bytes:
    """Return a configuration file with the settings that differ from the defaults."""

    def changed(values: dict[str, Any], defaults: dict[str, Any]) -> dict[str, Any]:
        return {
            key: changed(one, defaults[key]) if isinstance(one, dict) and isinstance(defaults.get(key), dict) else one
            for key, one in values.items()
            if key not in defaults or one != defaults[key]
        }

    values, defaults = (msgspec.json.decode(msgspec.json.encode(one)) for one in (config, Config()))
    return yaml.safe_dump(changed(values, defaults), sort_keys=False, allow_unicode=True).encode()
