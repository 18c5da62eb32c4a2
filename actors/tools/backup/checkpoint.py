"""Empties the session logs that a crash has left, so that a release without such logs can open the data."""

from pathlib import Path

from actors.broker.startup.run_record import launch_lock
from actors.broker.storage.session_store import empty_log, session_files
from actors.broker.storage.shared_store import open_store
from actors.broker.storage.start_check import check_copies, database_records
from actors.broker.storage.store_import import copy_of, while_stopped
from actors.tools.backup.rollback import check_stopped
from cluster.config import Config


def checkpoint_directory(directory: Path) -> None:
    """Raises StoreError if a cluster is running, or a file is damaged or cannot be written."""
    with while_stopped(directory), copy_of(directory) as copy:
        check_copies(copy, database_records(directory))  # only a start does all that follows from a repair
    for path in session_files(directory):  # from here on, each file's own lock excludes a broker
        empty_log(path)


async def checkpoint_store(config: Config) -> None:
    """Raises StoreError if a cluster is running, or the store is unavailable."""
    with open_store(config) as store:
        from actors.broker.storage.postgres_sessions import empty_logs  # needs psycopg

        async with launch_lock(store):
            await check_stopped(store)
            empty_logs(config)
