"""The coordinator's state behaves alike in SQLite and in PostgreSQL, where the term fences it."""

import asyncio
import contextlib
import os

import pytest

from actors.broker.storage.database import Fenced, StoreError, StoreUnavailable
from actors.broker.storage.postgres_coordinator import BackgroundStore, PostgresCoordinatorStore, import_coordinator
from actors.broker.storage.store import CoordinatorStore, store_path
from actors.broker.storage.store_calls import Outage
from actors.broker.storage.waiting import StoreWait, must_wait
from cluster.coordinator.operations import HISTORY
from cluster.coordinator.stored_state import StoredState, encode_state
from tests.integration.actors.broker.storage.contract.conftest import configured
from tests.support.storage import MEMORY, operation

STATE = encode_state(MEMORY)


def opened(config, term=1, fresh=False):
    if config.store.url is None:
        return contextlib.closing(CoordinatorStore(store_path(config.directory), fresh=fresh))
    store = PostgresCoordinatorStore(config, term)
    store.open()
    if fresh:
        store.clear()
    return contextlib.closing(store)


def actor_of(store, process):
    return store.actor_of(process) if isinstance(store, CoordinatorStore) else store.names().get(process)


def test_the_next_term_reads_everything_and_a_fresh_start_nothing(config):
    with opened(config) as store:
        assert (store.read(), store.read_autoscaler()) == ((None, []), None)
        store.write(encode_state(StoredState()), operation(1))
        store.write(STATE, operation(2))
        store.write(STATE, operation(HISTORY + 1))
        store.write(STATE, operation(2, state="done"))
        store.record_actor("matcher-0-3", "spare-1-1")
        store.record_actor("matcher-0-3", "spare-1-2")
        store.write_autoscaler(b'{"paused":true}')
    with opened(config, 2) as store:
        state, history = store.read()
        assert state == MEMORY
        assert [(one.number, one.state) for one in history] == [(2, "done"), (HISTORY + 1, "running")]
        assert (actor_of(store, "matcher-0-3"), store.read_autoscaler()) == ("spare-1-2", b'{"paused":true}')
    with opened(config, 3, fresh=True) as store:
        assert (store.read(), actor_of(store, "matcher-0-3"), store.read_autoscaler()) == ((None, []), None, None)


def test_the_records_of_ended_actors_are_deleted(config):
    async def record_and_delete(store):
        if config.store.url is not None:
            store = BackgroundStore(store, Outage(StoreWait("test")))
            await store.open(fresh=False)
        store.record_actor("matcher-0-3", "spare-1-1")
        store.record_actor("matcher-0-4", "spare-1-2")
        store.delete_actors(lambda _, actor: actor == "spare-1-1")
        assert store.actor_of("matcher-0-3") is None
        await asyncio.gather(*getattr(store, "pending", ()))

    with opened(config) as store:
        asyncio.run(record_and_delete(store))
    with opened(config, 2) as store:
        assert (actor_of(store, "matcher-0-3"), actor_of(store, "matcher-0-4")) == (None, "spare-1-2")


def test_unreadable_state_is_an_error(config):
    with opened(config) as store:
        store.write(b"\xc1", None)
        with pytest.raises(StoreError):
            store.read()


def test_a_write_to_a_full_disk_can_be_repeated(small_disk):
    large = encode_state(StoredState(strategy=os.urandom(400_000).hex()))
    with opened(small_disk.config) as store:
        store.write(STATE, None)
        with small_disk.full():
            with pytest.raises(StoreError) as raised:
                store.write(large, operation(1))
            assert must_wait(raised.value, small_disk.config.directory)
            assert store.read() == (MEMORY, [])
        store.write(large, operation(1))
        assert encode_state(store.read()[0]) == large


def test_a_former_term_cannot_write_or_open(proxied):
    with opened(proxied, 1) as former, opened(proxied, 2) as current:
        current.write(STATE, None)
        for attempt in (
            lambda: former.write(encode_state(StoredState()), operation(1)),
            lambda: former.record_actor("matcher-0-3", "spare-1-1"),
            lambda: former.write_autoscaler(b"{}"),
            former.clear,
            former.open,
        ):
            with pytest.raises(Fenced):
                attempt()
        assert (current.read(), current.names(), current.read_autoscaler()) == ((MEMORY, []), {}, None)


def test_a_write_whose_answer_was_lost_can_be_repeated(proxy, proxied):
    with opened(proxied) as store:
        proxy.lose_answer()
        with pytest.raises(StoreUnavailable):
            store.write(STATE, operation(1))
        store.write(STATE, operation(1))
        store.write(STATE, operation(2))
        assert [one.number for one in store.read()[1]] == [1, 2]


def test_a_directory_is_imported(tmp_path, proxied):
    assert import_coordinator(tmp_path, proxied) == []
    with opened(configured(tmp_path)) as old:
        old.write(STATE, operation(1))
        old.write(STATE, operation(2))
        old.write_autoscaler(b"{}")
        expected = old.read()
    lines = import_coordinator(tmp_path, proxied)
    assert lines == ["the coordinator's state (conditions: 0, scaling operations: 2)", "the autoscaler's state"]
    with opened(proxied) as new:
        assert (new.read(), new.read_autoscaler()) == (expected, b"{}")
