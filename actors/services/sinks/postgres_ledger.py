"""Records in the table `kittiwake_sinks` which notifications a PostgreSQL sink has written.

A position does not identify a notification: a restored backup and a cloned disk use the same session and positions for
other readings, at any time of their clocks. The ledger therefore keeps a fingerprint of each of the latest
notifications, and skips a notification only if its own fingerprint is there.

    session         position             newest          rejected
    SESSION         the highest written  0               {}              locked by each transaction
    SESSION/SLOT    0                    a page number   fingerprints    one of PAGES rows, which are reused in turn

A *page* has the fingerprints of PAGE consecutive positions, and SLOT is its number modulo PAGES. Position 300, for
example, has index 44 in page 2, in the row SESSION/2. A later page with the same SLOT overwrites that row.

The columns' names do not fit the pages. They are reused so that a sink needs no privilege to alter the table. Earlier
releases wrote only the first row, with the latest acceptance time in `newest`, and the positions that were not written
in `rejected`. Until the sink has passed such a row's position, `lock` converts what the row covers to fingerprints.
"""

import struct
import time
from base64 import b64decode, b64encode
from bisect import bisect_left
from collections.abc import Sequence
from operator import attrgetter
from typing import Any
from zlib import crc32

import msgspec
import psycopg
from psycopg import sql

from cluster.client import Notification

TABLE = "kittiwake_sinks"
DEFINITION = """
CREATE TABLE IF NOT EXISTS {} (
    sink text, session text, position bigint NOT NULL DEFAULT 0, newest float8 NOT NULL DEFAULT 0,
    rejected text NOT NULL DEFAULT '{{}}', PRIMARY KEY (sink, session)
)"""
PAGE = 128
"""Positions per page. PostgreSQL stores a page of this size within its row."""
PAGES = 2048

_FINGERPRINT = struct.Struct("<BII")
"""The index in the page, the low bits of the acceptance time, and a checksum. Nine bytes need no padding in base64."""

_LOCK = """
INSERT INTO {0} AS stored (sink, session) VALUES (%s, %s)
ON CONFLICT (sink, session) DO UPDATE SET position = stored.position RETURNING position, newest, rejected"""
_READ = "SELECT newest, rejected FROM {0} WHERE sink = %s AND session = ANY(%s)"
_RECORD = """
WITH head AS (
    UPDATE {0} SET position = %(last)s, newest = 0, rejected = '{{}}'
    WHERE sink = %(sink)s AND session = %(session)s AND position < %(last)s
)
INSERT INTO {0} AS stored (sink, session, newest, rejected)
SELECT %(sink)s, page ->> 0, (page ->> 1)::float8, page ->> 2 FROM jsonb_array_elements(%(pages)s::jsonb) AS page
ON CONFLICT (sink, session) DO UPDATE SET newest = excluded.newest,
    rejected = CASE WHEN stored.newest = excluded.newest THEN stored.rejected ELSE '' END || excluded.rejected"""

Connection = psycopg.AsyncConnection[tuple[Any, ...]]


class Ledger:
    """The ledger of one durable session. Call both methods in the transaction that writes the rows."""

    def __init__(self, table: sql.Identifier, sink: str, session: str) -> None:
        self._table = table.as_string().replace("%", "%%")
        self._sink = sink
        self._session = session

    async def lock(self, connection: Connection, batch: Sequence[Notification]) -> tuple[int, Sequence[Notification]]:
        """Exclude other writers, and return the highest written position and the notifications that are not written."""
        cursor = await connection.execute(_LOCK.format(self._table), (self._sink, self._session))
        ((position, newest, encoded),) = await cursor.fetchall()
        if batch[0].position > position:
            return position, batch
        if newest:  # the row is from an earlier release, so record fingerprints for what it covers
            # If this clock is behind, a new reading after a restore looks old too. It has not been delivered before.
            rejected, is_behind = msgspec.json.decode(encoded, type=dict[int, str]), time.time() < newest
            covered = (one for one in batch if one.position <= position and one.position not in rejected)
            # The row is replaced by the next write, and these may be redelivered after that.
            earlier = [one for one in covered if one.time <= newest and (one.redelivered or not is_behind)]
            await self.record(connection, earlier)
        row_keys = [self._row_key(page) for page in {one.position // PAGE for one in batch}]
        cursor = await connection.execute(_READ.format(self._table), (self._sink, row_keys))
        written: set[tuple[int, bytes]] = set()
        for page, text in await cursor.fetchall():
            data, size = b64decode(text), _FINGERPRINT.size
            written.update((int(page), data[at : at + size]) for at in range(0, len(data), size))
        pairs = zip(batch, _fingerprints(batch), strict=True)
        return position, [one for one, fingerprint in pairs if (one.position // PAGE, fingerprint) not in written]

    async def record(self, connection: Connection, batch: Sequence[Notification]) -> None:
        """Add the fingerprints of notifications, which are in the order of their positions."""
        pages, fingerprints = {}, _fingerprints(batch)
        begin = last = 0  # the index in `batch` at which the next page begins, and the highest position so far
        while begin < len(batch):
            page = batch[begin].position // PAGE
            end = bisect_left(batch, (page + 1) * PAGE, begin, key=attrgetter("position"))
            # A batch with a large gap can need a slot twice, and one statement cannot update a row twice.
            key = self._row_key(page)
            pages[key] = key, page, b64encode(b"".join(fingerprints[begin:end])).decode()
            begin, last = end, batch[end - 1].position
        encoded = msgspec.json.encode(list(pages.values())).decode()
        values = {"sink": self._sink, "session": self._session, "last": last, "pages": encoded}
        await connection.execute(_RECORD.format(self._table), values)

    def _row_key(self, page: int) -> str:
        return f"{self._session}/{page % PAGES}"


def _fingerprints(batch: Sequence[Notification]) -> list[bytes]:
    pack = _FINGERPRINT.pack
    return [
        pack(one.position % PAGE, int(one.time * 1e6) & 0xFFFFFFFF, crc32(one.payload, one.instance + one.sequence))
        for one in batch
    ]
