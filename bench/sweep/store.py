"""PostgreSQL as the measured cluster's store. It runs on the cluster's clock, and is not limited to one core."""

import contextlib
import os
import shutil
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from bench.common.process import tree_cpu_s
from bench.common.servers import PostgresServer

# Only a transaction that writes takes an id. The statistics views would be up to a second behind.
_TOTALS = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint, (pg_current_wal_lsn() - '0/0')::bigint"


class Store:
    """An empty database."""

    def __init__(self, server: PostgresServer) -> None:
        self.url = server.new_database()
        self._pid = int((server.directory / "postmaster.pid").read_text().split()[0])

    def totals(self) -> Counter[str]:
        """Return the server's work since its start."""
        import psycopg

        with psycopg.connect(self.url) as connection:
            ((commits, wal_bytes),) = connection.execute(_TOTALS).fetchall()
        return Counter(store_us=round(1e6 * tree_cpu_s(self._pid)), store_commits=commits, store_wal_bytes=wal_bytes)


def share_clock() -> None:
    """Let PostgreSQL open the slowed clock, if there is one. Under root, the server runs as another user."""
    if "SLOW_TIME_FILE" in os.environ and os.geteuid() == 0:
        clock = Path(os.environ["SLOW_TIME_FILE"])
        shutil.chown(clock, "postgres")
        for folder in clock.parents[:2]:
            folder.chmod(0o711)


@contextlib.contextmanager
def running_store() -> Iterator[Store]:
    """Run a server with the default settings, except that it accepts the connections of 64 workers."""
    share_clock()
    with PostgresServer(max_connections="500") as server:
        yield Store(server)
