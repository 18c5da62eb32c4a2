"""Writers and the lease on a real primary with a synchronous standby, while either server fails."""

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from actors.broker.storage import postgres_connection, waiting
from actors.broker.storage.database import Fenced, StoreUnavailable
from actors.broker.storage.lease import Candidate, LeaseTable
from actors.broker.storage.postgres import Ownership
from actors.broker.storage.waiting import StoreWait
from bench.common.servers import PostgresServer
from cluster.coordinator.lease import Lease
from tests.support.outside import needs_programs
from tests.support.selection import slow
from tests.support.storage import connect, insert, numbers
from tests.support.waiting import WAIT_LIMIT_S


class Pair:
    """A primary and its standby, and one owner that has written the number 1."""

    def __init__(self, stack):
        self.primary = stack.enter_context(PostgresServer(fsync="off", synchronous_standby_names="*"))
        self.standby = stack.enter_context(PostgresServer(primary=self.primary, fsync="off"))
        hosts = ",".join(f"{host}:{port}" for host, port in (self.primary.address, self.standby.address))
        self.url = f"postgresql://kittiwake@{hosts}/postgres"
        self.postgres = stack.enter_context(connect(self.url))
        self.postgres.create("CREATE TABLE numbers (n integer PRIMARY KEY)")
        self.owner = Ownership(self.postgres, "slot 0", 1)
        self.owner.acquire()
        self.owner.write(insert(1))
        self._pool, self._closing = stack.enter_context(ThreadPoolExecutor()), threading.Event()
        stack.callback(self.primary.crash)  # ends the calls that a failed test has left waiting
        stack.callback(self._closing.set)

    def retried(self, work, *arguments):
        return self._pool.submit(StoreWait("test").retry, lambda: work(*arguments), self._closing)

    def once(self, work, *arguments):
        return self._pool.submit(work, *arguments)

    def hanging_commits(self):
        """Wait until a commit on the primary waits for the standby, and return the pids of all such commits."""
        deadline = time.monotonic() + WAIT_LIMIT_S
        while not (rows := self.query("SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'")):
            assert time.monotonic() < deadline
            time.sleep(0.02)
        return [pid for (pid,) in rows]

    def query(self, sql):
        with psycopg.connect(self.primary.url("postgres"), autocommit=True) as connection:
            return connection.execute(sql).fetchall()


@pytest.fixture
def pair(monkeypatch):
    needs_programs("initdb")
    monkeypatch.setattr(postgres_connection, "OVERDUE_S", 0.1)
    monkeypatch.setattr(waiting, "RETRY_S", 0.05)
    with contextlib.ExitStack() as stack:
        yield Pair(stack)


@pytest.mark.full
@pytest.mark.parametrize("fault", ["crashed", slow("suspended")])
def test_writers_and_the_lease_continue_on_the_promoted_standby(pair, fault):
    with connect(pair.url) as postgres, contextlib.ExitStack() as faults:
        table = LeaseTable(postgres, Candidate("first", "node", "host", 1))
        table.create()
        held = table.take(Lease(), "run", "holder")
        if fault == "crashed":
            pair.primary.crash()
        else:
            faults.enter_context(pair.primary.suspended())
        calls = pair.retried(pair.owner.write, insert(2)), pair.retried(table.renew, held)
        pair.standby.promote()
        for call in calls:
            call.result(WAIT_LIMIT_S)
        assert table.read() == held._replace(counter=1)
        assert numbers(postgres) == [1, 2]
        Ownership(postgres, "slot 0", 2).acquire()
        with pytest.raises(Fenced):
            pair.owner.write(insert(3))


@pytest.mark.slow
def test_a_commit_that_only_the_lost_primary_has_is_repeated_on_its_successor(pair):
    pair.standby.crash()
    writing = pair.retried(pair.owner.write, insert(2))
    pair.hanging_commits()
    pair.primary.crash()
    pair.standby.start()
    pair.standby.promote()
    writing.result(WAIT_LIMIT_S)
    assert numbers(pair.postgres) == [1, 2]


@pytest.mark.slow
def test_no_write_succeeds_without_the_synchronous_standby_even_if_its_wait_is_cancelled(pair):
    pair.standby.crash()
    writing = pair.once(pair.owner.write, insert(2))
    (pid,) = pair.hanging_commits()
    time.sleep(5 * postgres_connection.OVERDUE_S)
    assert (writing.done(), pair.hanging_commits()) == (False, [pid])
    pair.query(f"SELECT pg_cancel_backend({pid})")
    assert isinstance(writing.exception(WAIT_LIMIT_S), StoreUnavailable)
    again = pair.retried(pair.owner.write, insert(2))
    pair.hanging_commits()
    assert not again.done()
    pair.standby.start()
    again.result(WAIT_LIMIT_S)
    assert numbers(pair.postgres) == [1, 2]
