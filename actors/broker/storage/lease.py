"""Records which coordinator is active and where it listens, so that slices and commands can find it.

With `store.url` the record is the lease, a row in PostgreSQL; `cluster/coordinator/lease.py` has its rules. Otherwise
it is the file `coordinator.alive` in the data directory. All calls block.
"""

import contextlib
import hashlib
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from actors.broker.storage.database import Fenced
from cluster.config import Config
from cluster.coordinator.lease import Lease
from cluster.errors import KittiwakeError
from cluster.helpers.files import replace_file

if TYPE_CHECKING:
    from actors.broker.storage.postgres import Postgres

ALIVE_FILE = "coordinator.alive"

TABLES = """
CREATE TABLE IF NOT EXISTS lease (
    id boolean PRIMARY KEY DEFAULT true CHECK (id), term bigint NOT NULL, counter bigint NOT NULL, run text NOT NULL,
    released boolean NOT NULL, holder text NOT NULL, actor text NOT NULL, host text NOT NULL, port integer NOT NULL,
    node text NOT NULL
) WITH (fillfactor = 10);
CREATE TABLE IF NOT EXISTS standbys (
    actor text PRIMARY KEY, node text NOT NULL, host text NOT NULL, pid integer NOT NULL, counter bigint NOT NULL
) WITH (fillfactor = 10);
"""
_COLUMNS = ", ".join(Lease._fields)
_READ = (f"SELECT {_COLUMNS} FROM lease", ())


class ClusterEnded(KittiwakeError):
    """The caller's cluster has been stopped, or has been started again with another secret."""


class CoordinatorAddress(NamedTuple):
    term: int
    host: str
    port: int
    actor: str = ""
    """The name of the coordinator's Ray actor. Known only with an external store."""


class Candidate(NamedTuple):
    """A coordinator process, active or on standby."""

    actor: str
    """The name of its Ray actor."""
    node: str
    """The id of its Ray node."""
    host: str
    pid: int


def run_id(secret: bytes) -> str:
    """Return the public id of the launch that uses this cluster secret."""
    return hashlib.sha256(secret).hexdigest()


def find_coordinator(config: Config, secret: bytes) -> CoordinatorAddress | None:
    """Return the address of the latest coordinator of the launch with this secret, or None if it is not known yet.

    Raises:
        StoreUnavailable: Repeat the call later.
        ClusterEnded: The store shows that this launch is over.
    """
    if config.store.url is None:
        return read_alive_file(config.directory, run_id(secret))[1]
    from actors.broker.storage.postgres import Postgres

    with contextlib.closing(Postgres(config)) as postgres:
        lease = read_lease(postgres)
    if lease.run != run_id(secret):
        raise ClusterEnded(f"cluster {config.name!r} has been {'started again' if lease.run else 'stopped'}")
    return CoordinatorAddress(lease.term, lease.host, lease.port, lease.actor) if lease.port else None


def read_alive_file(directory: Path, run: str) -> tuple[str | None, CoordinatorAddress | None]:
    """Return the Ray node and the address of this launch's latest coordinator, or None twice if there is no record."""
    try:
        its_run, node, term, host, port = (directory / ALIVE_FILE).read_text().split(" ")
        return (node, CoordinatorAddress(int(term), host, int(port))) if its_run == run else (None, None)
    except OSError, ValueError:
        return None, None


def write_alive_file(directory: Path, run: str, node: str, address: CoordinatorAddress) -> None:
    record = f"{run} {node} {address.term} {address.host} {address.port}"
    replace_file(directory / ALIVE_FILE, record.encode(), mode=0o666, durable=False)  # a power loss ends the launch


def read_lease(postgres: Postgres) -> Lease:
    """Return the lease, or the default `Lease` if no cluster has run on this store. Raises StoreUnavailable."""
    rows = postgres.run(_READ) if postgres.run(("SELECT to_regclass('lease')", ()))[0][0] else []
    return Lease(*rows[0]) if rows else Lease()


class LeaseTable:
    """One coordinator process's access to the lease. Each method may raise StoreUnavailable, and is safe to repeat.

    Every transaction is a single statement. A process that hung between two statements would keep its row locks, and
    block all other coordinators.
    """

    def __init__(self, postgres: Postgres, own: Candidate) -> None:
        self._postgres = postgres
        self._own = own

    def create(self) -> None:
        self._postgres.create(TABLES)

    def read(self) -> Lease:
        return read_lease(self._postgres)

    def stand_by(self) -> Lease:
        """Raise this standby's own counter, and return the lease.

        Because the read is also a write, it fails while the store is full or read-only. The holder cannot renew then,
        and must not lose the lease for that.
        """
        report = (
            "WITH reported AS (INSERT INTO standbys VALUES (%s, %s, %s, %s, 0) ON CONFLICT (actor) DO UPDATE"
            " SET node = excluded.node, host = excluded.host, pid = excluded.pid, counter = standbys.counter + 1)"
            f" SELECT {_COLUMNS} FROM lease"
        )
        rows = self._postgres.run((report, self._own))
        return Lease(*rows[0]) if rows else Lease()

    def take(self, seen: Lease, run: str, holder: str) -> Lease:
        """Take the lease for the next term if it has not changed since it was `seen`, and return it in either case."""
        actor, node, host, _ = self._own
        wanted = Lease(term=seen.term + 1, run=run, released=False, holder=holder, actor=actor, host=host, node=node)
        take = (
            f"INSERT INTO lease ({_COLUMNS}) VALUES ({', '.join(['%s'] * len(wanted))}) ON CONFLICT (id) DO UPDATE"
            f" SET ({_COLUMNS}) = ({', '.join(f'excluded.{name}' for name in Lease._fields)})"
            " WHERE lease.term = %s AND lease.counter = %s"
        )
        self._postgres.run((take, (*wanted, seen.term, seen.counter)))
        return Lease(*self._postgres.run(_READ)[0])

    def renew(self, held: Lease) -> dict[Candidate, int]:
        """Raise the counter, store the `run`, `released` and `port` of `held`, and return each standby's counter.

        Raises:
            Fenced: Another process has taken the lease.
        """
        renew = (
            "WITH renewed AS (UPDATE lease SET counter = counter + 1, run = %s, released = %s, port = %s"
            " WHERE holder = %s RETURNING actor)"
            " SELECT standbys.* FROM renewed LEFT JOIN standbys ON standbys.actor <> renewed.actor"
        )
        rows = self._postgres.run((renew, (held.run, held.released, held.port, held.holder)))
        if not rows:
            raise Fenced(f"{self._postgres.name}: another coordinator has taken over after term {held.term}")
        return {Candidate(*row[:-1]): row[-1] for row in rows if row[0] is not None}

    def forget_standbys(self) -> None:
        """Delete the rows of all standbys. One that is still running writes its row again."""
        self._postgres.run(("DELETE FROM standbys", ()))

    def close(self) -> None:
        self._postgres.close()
