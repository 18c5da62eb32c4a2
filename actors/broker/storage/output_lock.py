"""Marks the matched output as in use. For a local folder, this does not load pyarrow, which takes 13 MB."""

from contextlib import ExitStack, closing

from actors.broker.storage.locks import UNSUPPORTED
from cluster.config import Config
from cluster.output.continuity import all_slots
from cluster.output.disk import LocalDisk, local_folder
from cluster.output.errors import OutputError
from cluster.output.pairing import check_pairing
from cluster.output.rebuilding import repair_manifest
from cluster.output.running_lock import join


def join_output(config: Config) -> ExitStack:
    """Take the shared lock that marks the output log as in use by a running cluster. Close the result to release it.

    The lock stops readers from converting write-ahead files to Parquet. Each exit point holds it too. The launcher's
    lock covers the gap between one exit point's death and the start of its replacement. Raises OutputError if the lock
    cannot be taken, or if the write-ahead files belong to another log. A local log's manifest is rebuilt if it is
    damaged, missing or outdated.

    With a store, no lock is needed: the call only registers the output there, and may raise StoreError.
    """
    try:
        _set_permissions(config)
        if config.store.url is None and config.output_folder is not None:
            disk = LocalDisk(config.output_folder)
            check_pairing(disk, disk)
            for slot in all_slots(disk):
                repair_manifest(disk, slot)
            return join(disk)
        from actors.broker.storage.output_storage import open_storage

        with closing(open_storage(config)) as storage:
            if config.store.url is None:
                check_pairing(storage.disk, storage.write_ahead)
            return storage.join()
    except OSError as error:
        reason = error.strerror or str(error)
        if error.errno in UNSUPPORTED:
            reason += ": the data directory must be on a file system that has locks"
        raise OutputError(reason, file=f"output.path {config.output.path}") from error


def _set_permissions(config: Config) -> None:
    if config.output.path is not None and (folder := config.output_folder or local_folder(config.output.path)):
        LocalDisk(folder).set_group_readable(config.output.group_readable)
