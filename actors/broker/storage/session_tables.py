"""The tables that hold a connection point's sessions, in terms that SQLite and PostgreSQL share.

`TableChanges` reduces the writes of one transaction to their net effect: rows to delete, and then rows to insert or
replace. A store therefore needs one statement for each table and kind of change, however many writes there are.
`recover` turns the rows of all tables back into the state that the connection point loads.

Each table is listed with the write that fills it, whose fields `cluster/connection_point/journal.py` describes:

    sessions       each durable session's state (SaveSession) and delivery counts (SaveDeliveries)
    subscriptions  a session's filters and policies (SaveSubscription)
    messages       blocks of the messages that are in any queue, each message once (SaveBlock)
    segments       runs of a session's queued notifications, which refer to these messages (Append)
    offsets        the position up to which a queue is settled, if that is newer than the session's state (Discard)
    marks          the last sequence number that a migrated session has received from each publisher (SaveMarks)
    fold_records   rule state (SaveRule)
    listening      when the connection point was last alive, so that rules can measure an outage (SaveListening)
    took           each publisher's last sequence number (SaveWatermarks)
    valid          retained messages (SaveRetained)
    replacing      the replacing keys of retained messages (SaveRetained)
    withdrawals    withdrawn retained messages, which a retransmission must not restore (SaveWithdrawal)
    births         the aliases and types that Sparkplug birth messages have declared (SaveBirth)
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from operator import itemgetter

from actors.broker.storage.checksums import Row, Table
from cluster.connection_point.journal import (
    ASIDE,
    Append,
    DeadLetter,
    Discard,
    DiscardAside,
    EndSession,
    ForgetMarks,
    Recovered,
    RemoveBlock,
    RemovePublisher,
    RemoveRetained,
    RemoveRule,
    RemoveSubscription,
    RemoveWithdrawal,
    SaveBirth,
    SaveBlock,
    SaveDeliveries,
    SavedSession,
    SaveListening,
    SaveMarks,
    SaveRetained,
    SaveRule,
    SaveSession,
    SaveSubscription,
    SaveWatermarks,
    SaveWithdrawal,
    Write,
)

TOOK_KEPT = 200_000
"""Maximum number of publishers whose last sequence number is stored.

The least recently active ones are deleted when the store is opened, and again after each TOOK_KEPT updates.
"""

_PUBLICATION = ("publisher", "instance", "sequence")
SESSIONS = Table("sessions", ("session",), ("state",))
DELIVERIES = Table("sessions", ("session",), ("deliveries",), is_part=True)
MARKS = Table("marks", ("session", "publisher", "instance"), ("sequence",))
SUBSCRIPTIONS = Table("subscriptions", ("session", "number"), ("filter", "policy", "normal_form"))
SEGMENTS = Table("segments", ("session", "last"), ("first", "entries"))
OFFSETS = Table("offsets", ("session",), ("upto",))
MESSAGES = Table("messages", ("first",), ("block",))
FOLD_RECORDS = Table("fold_records", ("session", "number", "key", "part"), ("record",))
LISTENING = Table("listening", ("id",), ("until_us",))
TOOK = Table("took", ("publisher", "instance"), ("sequence", "used"), is_summed=False)
VALID = Table("valid", _PUBLICATION, ("time_us", "until_us", "settled", "payload"))
REPLACING = Table("replacing", _PUBLICATION, ("key", "version"))
WITHDRAWALS = Table("withdrawals", _PUBLICATION, ("used",))
BIRTHS = Table("births", ("key",), ("record",))
LOG = Table("session_log", ("number",), ("record",))
"""The records that the other tables may still lack (`session_log.py`)."""

_OF_SESSION = (SESSIONS, MARKS, SUBSCRIPTIONS, SEGMENTS, OFFSETS, FOLD_RECORDS)
TABLES = (*_OF_SESSION, DELIVERIES, MESSAGES, LISTENING, TOOK, VALID, REPLACING, WITHDRAWALS, BIRTHS)
ORDERED = (TOOK, WITHDRAWALS)
"""The tables whose last column, `used`, numbers the rows in the order in which they were written."""

Condition = tuple[tuple[str, str], ...]
"""Pairs of a column and a comparison operator. A row is deleted if all the comparisons with given values hold."""

_DISCARDED: Condition = (("session", "="), ("last", "<="))
_DISCARDED_ASIDE: Condition = (*_DISCARDED, ("first", ">="))


class TableChanges:
    """The net effect of a sequence of writes.

    The writes are read from last to first. A row is then left out if a write that was read before it has replaced or
    deleted it. For example, two SaveSession of session 7 leave one row, with the later state. If an EndSession follows,
    they leave none, and each table of a session gets a deletion of the key prefix (7,).

    Args:
        used: The highest value of the column `used` in each table of ORDERED.
    """

    def __init__(self, writes: Sequence[Write], used: dict[Table, int]) -> None:
        self._rows: defaultdict[Table, dict[Row, Row]] = defaultdict(dict)
        self._deleted: defaultdict[Table, defaultdict[int, set[Row]]] = defaultdict(lambda: defaultdict(set))
        """The deleted key prefixes of each table, by their length."""
        self._discarded_upto: dict[int, int] = {}  # by session: the position up to which a Discard deletes segments
        self._discarded_aside: dict[int, int] = {}  # the same for paused subscriptions (positions from ASIDE)
        self.dead_letters: list[bytes] = []
        for write in reversed(writes):
            self._add(write)
        self.dead_letters.reverse()
        self.rows = {table: list(reversed(rows.values())) for table in TABLES if (rows := self._rows.get(table))}
        """The rows to insert or replace after the deletions."""
        self.used = dict(used)
        """The value of the argument `used` for the next transaction."""
        for table in ORDERED:
            if table in self.rows:
                self.rows[table] = [(*row, number) for number, row in enumerate(self.rows[table], used[table] + 1)]
                self.used[table] += len(self.rows[table])
        for one in self.rows.values():
            one.sort()  # by key, so that a large checkpoint visits each page once

    def deletions(self) -> list[tuple[Table, Condition, list[Row]]]:
        """Return each condition for deleting rows, with its table and all the values that it is applied to."""
        deletions = [
            (table, tuple((column, "=") for column in table.key[:length]), list(prefixes))
            for table, by_length in self._deleted.items()
            for length, prefixes in by_length.items()
            if table is not DELIVERIES
        ]
        if self._discarded_upto:
            deletions.append((SEGMENTS, _DISCARDED, list(self._discarded_upto.items())))
        if self._discarded_aside:
            deletions.append((SEGMENTS, _DISCARDED_ASIDE, [(*pair, ASIDE) for pair in self._discarded_aside.items()]))
        return deletions

    def _add(self, write: Write) -> None:
        # These four come with every message, and a class pattern is slower than this test.
        if type(write) is SaveWatermarks:
            latest_first = reversed(write.sequences.items())  # as the writes are read
            self._put_all(TOOK, [(name, _blob(instance), upto) for (name, instance), upto in latest_first])
        elif type(write) is SaveSession:
            self._put(SESSIONS, (write.session,), write.state)
            self._delete(OFFSETS, (write.session,))
        elif type(write) is Append:
            session, first, last, entries = write
            # The writes are read from last to first, so a later Discard is already known. A segment that it covers is
            # never inserted.
            is_discarded = last <= self._discarded_upto.get(session, -1)
            if not (is_discarded or (first >= ASIDE and last <= self._discarded_aside.get(session, -1))):
                self._put(SEGMENTS, (session, last), first, entries)
        elif type(write) is Discard or type(write) is DiscardAside:
            upto = self._discarded_upto if type(write) is Discard else self._discarded_aside
            upto[write.session] = max(write.upto, upto.get(write.session, -1))
            if type(write) is Discard:
                self._put(OFFSETS, (write.session,), write.upto)
        else:
            self._add_other(write)

    def _add_other(self, write: Write) -> None:
        match write:
            case SaveBlock():
                self._put(MESSAGES, (write.first,), write.messages)
            case RemoveBlock():
                self._delete(MESSAGES, (write.first,))
            case SaveRule():
                session, number, removed, records = write
                # A SaveRule removes keys and then writes records. Its steps are reversed like the writes, so that the
                # removal does not suppress the new records.
                self._put_all(FOLD_RECORDS, [(session, number, *record) for record in reversed(records)])
                for key in removed:
                    self._delete(FOLD_RECORDS, (session, number, key))
            case SaveRetained():
                self._put(VALID, _publication(write), write.time_us, write.until_us, int(write.settled), write.payload)
                if write.key:
                    self._put(REPLACING, _publication(write), write.key, write.version)
            case RemoveRetained():
                self._delete(VALID, _publication(write))
                self._delete(REPLACING, _publication(write))
            case SaveWithdrawal():
                self._put(WITHDRAWALS, _publication(write))
            case RemoveWithdrawal():
                self._delete(WITHDRAWALS, _publication(write))
            case RemovePublisher():
                self._delete(TOOK, (write.publisher, _blob(write.instance)))
            case SaveDeliveries():
                self._put(DELIVERIES, (write.session,), write.deliveries)
            case SaveListening():
                self._put(LISTENING, (0,), write.until_us)
            case SaveBirth() if write.record:
                self._put(BIRTHS, (write.key,), write.record)
            case SaveBirth():
                self._delete(BIRTHS, (write.key,))
            case SaveMarks():
                marks = write.sequences.items()
                self._put_all(MARKS, [(write.session, name, _blob(instance), upto) for (name, instance), upto in marks])
            case ForgetMarks():
                self._delete(MARKS, tuple(write))
            case SaveSubscription():
                self._put(SUBSCRIPTIONS, (write.session, write.number), write.filter, write.policy, write.normal_form)
            case RemoveSubscription():
                self._delete(SUBSCRIPTIONS, tuple(write))
            case RemoveRule():
                self._delete(FOLD_RECORDS, tuple(write))
            case EndSession():
                for table in (*_OF_SESSION, DELIVERIES):
                    self._delete(table, tuple(write))
            case DeadLetter():
                self.dead_letters.append(write.line)

    def _put(self, table: Table, key: Row, *values: object) -> None:
        deleted = self._deleted.get(table)
        if deleted is None or not any(key[:length] in prefixes for length, prefixes in deleted.items()):
            self._rows[table].setdefault(key, key + values)

    def _put_all(self, table: Table, rows: list[Row]) -> None:
        """Like `_put`, for rows that end with one value."""
        for length, prefixes in self._deleted.get(table, {}).items():
            rows = [row for row in rows if row[:length] not in prefixes]
        put = self._rows[table].setdefault
        for row in rows:
            put(row[:-1], row)

    def _delete(self, table: Table, prefix: Row) -> None:
        self._deleted[table][len(prefix)].add(prefix)


def recover(read: Callable[[Table], Iterable[Row]]) -> Recovered:
    """Build a connection point's saved state, given a function that returns a table's rows in any order.

    Raises:
        KeyError: A row belongs to a session that does not exist.
    """
    deliveries: dict[int, bytes | None] = dict(read(DELIVERIES))
    offsets: dict[int, int] = dict(read(OFFSETS))
    sessions = {
        session: SavedSession(session, state, deliveries[session] or b"", [], [], [], {}, offsets.get(session, 0))
        for session, state in sorted(read(SESSIONS))
    }
    for session, publisher, blob, sequence in read(MARKS):
        sessions[session].marks.append((publisher, _instance(blob), sequence))
    for one in sessions.values():
        one.marks.sort()
    for row in sorted(read(SUBSCRIPTIONS)):
        sessions[row[0]].subscriptions.append(SaveSubscription(*row))
    for session, last, first, entries in sorted(read(SEGMENTS)):
        sessions[session].segments.append((first, last, entries))
    for session, number, key, part, record in sorted(read(FOLD_RECORDS)):
        sessions[session].rule_states.setdefault(number, []).append((key, part, record))
    took, withdrawals = (sorted(read(table), key=itemgetter(-1)) for table in ORDERED)
    keys = {(publisher, blob, sequence): (key, version) for publisher, blob, sequence, key, version in read(REPLACING)}
    retained = []
    for publisher, blob, sequence, time_us, until_us, settled, payload in read(VALID):
        fields = publisher, _instance(blob), sequence, time_us, until_us, bool(settled), payload
        retained.append(SaveRetained(*fields, *keys.get((publisher, blob, sequence), ())))
    # Of publications with the same key, the last one is restored.
    retained.sort(key=lambda one: (one.version, one.publisher, one.instance, one.sequence))
    return Recovered(
        list(sessions.values()),
        [(publisher, _instance(blob), sequence) for publisher, blob, sequence, _ in took],
        retained,
        [SaveWithdrawal(publisher, _instance(blob), sequence) for publisher, blob, sequence, _ in withdrawals],
        max((until_us for _, until_us in read(LISTENING)), default=0),
        sorted(SaveBirth(*row) for row in read(BIRTHS)),
        sorted(SaveBlock(*row) for row in read(MESSAGES)),
    )


def _publication(write: SaveRetained | RemoveRetained | SaveWithdrawal | RemoveWithdrawal) -> Row:
    return write.publisher, _blob(write.instance), write.sequence


def _blob(instance: int) -> bytes:
    """Encode a publisher instance as bytes, because SQL integers cannot hold unsigned 64-bit values."""
    return instance.to_bytes(8, "little")


def _instance(blob: bytes) -> int:
    return int.from_bytes(blob, "little")
