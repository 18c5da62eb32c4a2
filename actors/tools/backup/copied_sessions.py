"""Gives new identities and result numbers to the sessions that a rollback puts back into a store (see `sessions.py`).

If the previous release was killed, the copy includes its session logs. That release replays them over the tables when
it starts, so each log gets a last record with the same edits.
"""

from collections.abc import Iterator, Sequence
from itertools import groupby
from operator import itemgetter

from actors.broker.storage.postgres import Postgres, Statement
from actors.broker.storage.postgres_sessions import replay_slot
from actors.broker.storage.postgres_upgrade import PREFIX
from actors.broker.storage.session_log import encode_record
from actors.broker.storage.session_repair import with_later_numbers
from actors.broker.storage.session_tables import LOG
from actors.tools.backup.sessions import SessionRenamer
from cluster.connection_point.journal import SaveRule, SaveSession, Write
from cluster.rules.records import HEAD


def renaming_steps(postgres: Postgres, *, has_log: bool) -> list[Statement]:
    """Return the statements that edit the sessions, once the copy is back in the tables. Raises StoreError."""
    edits = _Edits(postgres)
    return [*edits.of_tables(), *(edits.of_logs() if has_log else ())]


class _Edits:
    def __init__(self, postgres: Postgres) -> None:
        self._postgres = postgres
        self._renamer = SessionRenamer()
        self._client_ids: dict[tuple[int, int], str] = {}  # by slot and session; a rule's edit depends on them

    def of_tables(self) -> Iterator[Statement]:
        update = "UPDATE sessions SET state = %s WHERE slot = %s AND session = %s"
        for slot, session, state in self._postgres.run((f"SELECT slot, session, state FROM {PREFIX}sessions", ())):
            if (renamed := self._renamed(slot, session, state)) != state:
                yield update, (renamed, slot, session)
        heads = f"SELECT slot, session, number, record FROM {PREFIX}fold_records WHERE key = %s"
        update = "UPDATE fold_records SET record = %s WHERE (slot, session, number, key) = (%s, %s, %s, %s)"
        for slot, session, number, head in self._postgres.run((heads, (HEAD,))):
            if (later := self._advanced(slot, session, head)) != head:
                yield update, (later, slot, session, number, HEAD)

    def of_logs(self) -> Iterator[Statement]:
        copied = self._postgres.run((f"SELECT slot, number, record FROM {PREFIX}{LOG.name} ORDER BY 1, 2", ()))
        for slot, rows in groupby(copied, itemgetter(0)):
            records = [row[1:] for row in rows]
            edited = list(self._of_writes(slot, replay_slot(self._postgres, slot, records).writes))
            yield f"INSERT INTO {LOG.name} VALUES (%s, %s, %s)", (slot, records[-1][0] + 1, encode_record(edited))

    def _of_writes(self, slot: int, writes: Sequence[Write]) -> Iterator[Write]:
        for one in writes:
            if isinstance(one, SaveSession):
                yield one._replace(state=self._renamed(slot, one.session, one.state))
        for one in writes:
            if isinstance(one, SaveRule):
                for key, part, record in one.records:
                    if key == HEAD:
                        yield one._replace(records=[(key, part, self._advanced(slot, one.session, record))])

    def _renamed(self, slot: int, session: int, state: bytes) -> bytes:
        self._client_ids[slot, session], renamed = self._renamer.renamed(state) or ("", state)
        return renamed

    def _advanced(self, slot: int, session: int, head: bytes) -> bytes:
        return with_later_numbers(head, self._client_ids.get((slot, session), ""), self._renamer.now_us)
