"""The real stores have each queued message once, and only while a queue needs it."""

import random
from contextlib import closing

import pytest
from msgspec.structs import replace

from actors.broker.storage import session_log
from actors.broker.storage.postgres import Postgres, put_document
from actors.broker.storage.postgres_coordinator import STATE_DOCUMENT
from actors.broker.storage.session_import import import_sessions
from actors.broker.storage.session_store import sessions_path
from actors.broker.storage.session_tables import MESSAGES
from actors.tools.backup.store import export_store
from cluster.config import StoreSettings
from cluster.connection_point.durable.entries import Entries, ordinary_envelope
from cluster.connection_point.journal import Journal
from cluster.coordinator.stored_state import StoredState, encode_state
from tests.support.session_stores import kill, opened, saved
from tests.support.stored_queues import NUMBERS, RUN, queues, restored, session, stored_payloads


class Queues:
    """Durable sessions that write to a real store."""

    def __init__(self, store, names):
        store.write([write for number, name in enumerate(names) for write in session(number, name)])
        self.store, self.journal = store, Journal()
        self.messages, self.sessions = restored(store.read(), self.journal)

    def publish(self, sequence, payload, names):
        entries = Entries.of(self.messages.add([(RUN, sequence, payload)]), [ordinary_envelope(NUMBERS)])
        for name in names:
            self.sessions[name].queue.push(entries)
            self.journal.changed(self.sessions[name])

    def drain(self, name):
        self.sessions[name].queue.remove(1, self.sessions[name].queue.next - 1)
        self.journal.changed(self.sessions[name])

    def commit(self):
        while batch := self.journal.take():
            self.store.write(batch.writes)
            self.journal.stored(batch.number)


def stored_bytes(config):
    """Return all that a closed store has of its queues: in SQLite, the whole file with its free pages."""
    if config.store.url is None:
        return sessions_path(config.directory, 0).read_bytes()
    select = (
        "SELECT block FROM messages UNION ALL SELECT entries FROM segments UNION ALL SELECT record FROM session_log"
    )
    with closing(Postgres(config)) as server:
        return b"".join(value for (value,) in server.run((select, ())))


@pytest.mark.parametrize("has_checkpoint", [False, True], ids=["blocks in the log", "blocks in the table"])
def test_one_old_slow_queue_keeps_no_unrelated_message(config, has_checkpoint):
    with opened(config) as store:
        home = Queues(store, ["slow", "fast"])
        for number in range(200):  # every block gets a message of the slow queue
            if number % 20 == 0:
                home.commit()
                home.publish(number, b"kept-%03d" % number, ["slow", "fast"])
            home.publish(1000 + number, b"unrelated" + bytes(100), ["fast"])
        home.commit()
        if has_checkpoint:
            store.read()  # empties the log
        home.drain("fast")
        home.commit()
        home.messages.tick()
        home.commit()
        if has_checkpoint:  # the table must not wait for the next one, which a few small records never cause
            blocks = store._select if config.store.url else store._store._select
            assert sum(size for (size,) in blocks(MESSAGES, "length(block)", "true")) < 1000
    kept = [b"kept-%03d" % number for number in range(0, 200, 20)]
    assert (b"unrelated" in stored_bytes(config), stored_bytes(config).count(b"kept-")) == (False, 10)
    assert queues(saved(config)) == {"slow": kept, "fast": []}


def broadcast(config, names):
    """Queue a large and a small message for all sessions, and kill the store. The small one is only in the log."""
    payloads = [random.Random(2).randbytes(200_000), b"a small reading"]
    with opened(config) as store:
        home = Queues(store, names)
        for sequence, payload in enumerate(payloads):
            home.publish(sequence, payload, names)
            home.commit()
        kill(store)
    return payloads


def test_a_broadcast_is_stored_once_and_deleted_with_its_last_reference(config):
    payloads = broadcast(config, names := [f"device-{number}" for number in range(50)])
    assert queues(saved(config, incarnation=1)) == dict.fromkeys(names, payloads)
    assert stored_bytes(config).count(payloads[0][:50]) == 1
    for readers, left in ((names[1:], sorted(payloads)), (names[:1], [])):
        with opened(config) as store:
            home = Queues(store, [])
            for name in readers:
                home.drain(name)
            home.commit()
            kill(store)
        assert stored_payloads(saved(config, incarnation=1)) == left


@pytest.mark.parametrize("log_bytes", [4096, session_log.REPLAY_BYTES_MAX], ids=["with checkpoints", "in the log"])
def test_an_offline_queue_that_grows_by_single_messages_keeps_few_rows(config, monkeypatch, log_bytes):
    monkeypatch.setattr(session_log, "REPLAY_BYTES_MAX", log_bytes)
    monkeypatch.setattr(session_log, "SLICE_BYTES", log_bytes // 16)
    payloads = [b"reading-%03d" % number for number in range(600)]
    for part in range(3):
        with opened(config) as store:
            home = Queues(store, [] if part else ["away"])
            for sequence in range(200 * part, 200 * part + 200):
                home.publish(sequence, payloads[sequence], ["away"])
                if sequence == 100:  # these stay settled when the rows around them are merged
                    home.sessions["away"].queue.remove(1, 5)
                    home.sessions["away"].queue.remove(50, 50)
                home.commit()
            kill(store)
    recovered = saved(config, incarnation=1)
    assert queues(recovered) == {"away": payloads[5:49] + payloads[50:]}
    assert len(recovered.sessions[0].segments) < 150


def test_an_import_and_an_export_carry_each_message_once(proxied, tmp_path):
    names = [f"device-{number}" for number in range(50)]
    payloads = broadcast(replace(proxied, store=StoreSettings()), names)
    import_sessions(proxied.directory, proxied)
    with opened(proxied) as store:
        home = Queues(store, [])
        home.publish(9, b"only in the log", names)
        home.commit()
        kill(store)
    with closing(Postgres(proxied)) as server:
        server.run(put_document(STATE_DOCUMENT, encode_state(StoredState())))
    (folder := tmp_path / "export").mkdir()
    export_store(proxied, folder, (), None)
    found = saved(replace(proxied, store=StoreSettings(), data_directory=str(folder)))
    payloads.append(b"only in the log")
    assert (queues(found), stored_payloads(found)) == (dict.fromkeys(names, payloads), sorted(payloads))
    assert not list(folder.glob("*damaged*"))
