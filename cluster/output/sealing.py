"""Converts write-ahead records to Arrow tables.

This runs in a thread of the exit point's process, and is most of the cost of storing a publication. It therefore works
on whole columns of many records at once, and only the attributes are decoded row by row. It calls `yield_gil` between
steps of one or two milliseconds, so that it does not stall the exit point's state machine.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any

import numpy as np
import pyarrow as pa

from cluster.exit_point.matched import stored_attributes
from cluster.messages.ids import SESSION_BITS, SESSION_MASK, SUBSCRIPTION_BITS
from cluster.output.rows import attribute_columns, decimals, fixed, lists, strings, table_of, times
from cluster.output.schema import SCHEMA
from cluster.output.write_ahead import Rows
from cluster.wire.columns import U32, U64, cut

GROUP_BYTES = 512 << 10
"""Records are converted together until their payloads and matches reach this size."""
STEP_BYTES = 128 << 10
"""The size of the payloads that are decoded in one step, counting `ROW_BYTES` more for each."""
ROW_BYTES = 32

_Column = np.ndarray[Any, Any]


def client_name(client: int, names: Mapping[int, str]) -> str:
    """Return a client's id, or the placeholder `?SLOT.SESSION` if it is no longer known.

    The placeholder cannot be distinguished from a real client id that starts with `?`.
    """
    name = names.get(client)
    return f"?{client >> SESSION_BITS}.{client & SESSION_MASK}" if name is None else name


def table_of_rows(
    slot: int,
    records: Iterable[Rows],
    names: Mapping[int, str],
    yield_gil: Callable[[], None] = lambda: None,
    *,
    with_payloads: bool = False,
) -> pa.Table:
    """Convert an exit point's write-ahead records, in order, to an Arrow table with the output schema."""
    tables = [_Group(group, with_payloads).table(slot, names, yield_gil) for group in _groups(records)]
    # Readers expect a single chunk. pyarrow releases the GIL while combining.
    return pa.concat_tables(tables).combine_chunks() if tables else table_of(slot, [])


def _groups(records: Iterable[Rows]) -> Iterator[list[Rows]]:
    group: list[Rows] = []
    size = 0
    for record in records:
        group.append(record)
        size += ROW_BYTES * len(record.matched.runs)
        for hits in record.matched.hits:
            size += len(hits.payload) + len(hits.numbers) + len(hits.clients)
        if size >= GROUP_BYTES:
            yield group
            group, size = [], 0
    if group:
        yield group


def _ints(items: Sequence[Any], field: str) -> _Column:
    return np.fromiter(map(attrgetter(field), items), np.int64, len(items))


class _Group:
    """Consecutive records, viewed as one batch. `exit_point.matched.rows_of` defines which rows they contain.

    A *run* is a publisher's consecutive publications. An *entry* is a publication in one matcher's results
    (`MatcherHits`), and the entries of the same publication form one row. The results are packed arrays:

        per entry          matched (its index in the record), lengths (of its payload), notifications (their count)
        per notification   clients (the receiver), matches (their count)
        per match          numbers (the client's number for the subscription)

    With runs of 3 and 2 publications, matched = [0, 4] from one matcher and [4] from another give two rows:
    `_run_of_row` is [0, 1], `_index_in_run` is [0, 1], and `_row_of_entry` is [0, 1, 1].
    """

    def __init__(self, records: list[Rows], with_payloads: bool) -> None:
        self._records = records
        self._decode = partial(stored_attributes, with_payload=True) if with_payloads else stored_attributes
        batches = [record.matched for record in records]
        self._runs = [run for batch in batches for run in batch.runs]
        self._hits = [hits for batch in batches for hits in batch.hits]
        counts = _ints(self._runs, "count")
        run_begins = counts.cumsum() - counts  # a *place* is an index into the publications of all runs
        first_runs = np.cumsum([0, *(len(batch.runs) for batch in batches[:-1])])  # by record
        entry_counts = [sum([len(hits.matched) for hits in batch.hits]) // 4 for batch in batches]  # uint32
        entry_places = self._joined("matched") + run_begins[first_runs].repeat(entry_counts)
        places, entries, place_of_entry = np.unique(entry_places, return_index=True, return_inverse=True)
        runs = np.searchsorted(run_begins, places, "right") - 1  # the run of each matched publication
        in_run = places - run_begins[runs]
        is_row = in_run >= _ints(self._runs, "skipped")[runs]  # a run may start with duplicates
        self._run_of_row, self._index_in_run, self._entry_of_row = runs[is_row], in_run[is_row], entries[is_row]
        self._record_of_row = np.searchsorted(first_runs, self._run_of_row, "right") - 1
        self._row_of_entry = np.where(is_row, is_row.cumsum() - 1, -1)[place_of_entry]
        """-1 for the entries of duplicates, which are not stored."""

    def _joined(self, field: str, kind: Any = U32) -> _Column:
        """Concatenate one column of all `MatcherHits`."""
        return np.frombuffer(b"".join(map(attrgetter(field), self._hits)), kind).astype(np.int64)

    def table(self, slot: int, names: Mapping[int, str], yield_gil: Callable[[], None]) -> pa.Table:
        yield_gil()
        columns = self._scalars(slot)
        yield_gil()
        columns |= self._matches(names)
        parts = list(self._attributes(yield_gil))
        columns |= {name: pa.chunked_array([part[name] for part in parts]) for name in parts[0]}
        return pa.Table.from_arrays([columns[name] for name in SCHEMA.names], schema=SCHEMA)

    def _scalars(self, slot: int) -> dict[str, Any]:
        records, record, runs, run = self._records, self._record_of_row, self._runs, self._run_of_row
        in_record = np.arange(len(record)) - np.searchsorted(record, record)
        published = _ints(runs, "published_us")[run]
        return {
            "offset": fixed(_ints(records, "offset")[record] + in_record),
            "slot": fixed(np.full(len(run), slot), np.int32, pa.int32()),
            "epoch": fixed(_ints(records, "matched.epoch")[record]),
            "publisher": strings([one.publisher for one in runs]).take(fixed(run)),
            "instance": decimals([one.instance for one in runs]).take(fixed(run)),
            "sequence": fixed(_ints(runs, "first_sequence")[run] + self._index_in_run),
            "time_published": times(published, published != 0),
            "time_accepted": times(_ints(runs, "time_us")[run]),
            "time_released": times(_ints(records, "released_us")[record]),
        }

    def _matches(self, names: Mapping[int, str]) -> dict[str, Any]:
        """Return the columns of each row's sorted subscription ids, and of its sorted, distinct client ids."""
        rows = self._row_of_entry.repeat(self._joined("notifications"))  # the row of each notification
        clients, client_codes = np.unique(self._joined("clients", U64), return_inverse=True)
        matches = self._joined("matches")
        # Each key holds a row, a client's rank and a subscription number, so that one sort orders all three.
        width = max(len(clients), 1)
        keys = (rows * width + client_codes).repeat(matches) << SUBSCRIPTION_BITS | self._joined("numbers")
        keys = np.sort(keys[keys >= 0])  # duplicates have the row -1, and so a negative key
        id_rows, codes = np.divmod(keys >> SUBSCRIPTION_BITS, width)
        ids = clients[codes] << SUBSCRIPTION_BITS | keys & (1 << SUBSCRIPTION_BITS) - 1

        # The same for (row, rank of the client id). Equal keys are dropped, so that a row lists each id once.
        named = [client_name(client, names) for client in clients.tolist()]
        ranks = {name: rank for rank, name in enumerate(sorted(set(named)))}
        keys = rows * width + np.array([ranks[name] for name in named], np.int64)[client_codes]
        keys = np.sort(keys[keys >= 0])
        name_rows, codes = np.divmod(keys[np.diff(keys, prepend=-1) > 0], width)
        bounds = np.arange(len(self._run_of_row) + 1)
        return {
            "subscriptions": lists("subscriptions", np.searchsorted(id_rows, bounds), fixed(ids)),
            "clients": lists("clients", np.searchsorted(name_rows, bounds), strings(list(ranks)).take(fixed(codes))),
        }

    def _attributes(self, yield_gil: Callable[[], None]) -> Iterator[dict[str, pa.Array]]:
        """Decode the rows' payloads, and yield their attribute columns in one or more parts."""
        lengths = self._joined("lengths")
        entries = cut(b"".join([hits.payload for hits in self._hits]), lengths.tolist())
        payloads = list(map(entries.__getitem__, self._entry_of_row.tolist()))
        steps = (lengths[self._entry_of_row] + ROW_BYTES).cumsum() // STEP_BYTES
        begins = (np.flatnonzero(np.diff(steps)) + 1).tolist()
        for begin, end in zip([0, *begins], [*begins, len(payloads)], strict=True):
            yield_gil()
            decoded = list(map(self._decode, payloads[begin:end]))
            yield_gil()
            yield attribute_columns(decoded)
