"""Selects the rows of the matched output that a subscriber would receive."""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from cluster.config.ngsi import SERVER_CLIENT_ID
from cluster.language.filter import Filter
from cluster.language.holds import normal_matches
from cluster.language.inputs import conjunctions_naming
from cluster.language.text import tree_of_text
from cluster.output import evaluate
from cluster.output.reader import Log
from cluster.output.rows import attributes_of
from cluster.wire.reserved import RECORD_ATTRIBUTES
from cluster.wire.results import NAME_ATTRIBUTE, PUBLISHER_PREFIX, SHARED_PREFIX


def subscribed_rows(filter: Filter, batch: pa.RecordBatch) -> evaluate.Truth:
    """Return a mask of the rows that a subscription with this filter would receive.

    A condition's result must match an `or` branch that requires the attribute `condition`. The results of shared
    rules belong to the subscribers of those rules, and the NGSI server's records to that server. Those match no filter.
    """

    def published_by(prefix: str) -> evaluate.Truth:
        return np.asarray(pc.starts_with(batch.column("publisher"), prefix), np.bool_)

    def require(attribute: str, among: evaluate.Truth) -> None:
        """Deselect the rows in `among` that match no `or` branch which names the attribute."""
        asking, places = conjunctions_naming(filter.normal_form, attribute), np.flatnonzero(rows & among)
        if not asking:
            rows[places] = False
        elif len(asking) < len(filter.normal_form):
            found = batch.select(evaluate.COLUMNS).take(places).to_pylist()
            rows[places] = [normal_matches(asking, attributes_of(one)) for one in found]

    rows = evaluate.true_rows(filter.tree, batch) & ~published_by(PUBLISHER_PREFIX + SHARED_PREFIX)
    require(NAME_ATTRIBUTE, published_by(PUBLISHER_PREFIX))
    from_ngsi = np.asarray(pc.equal(batch.column("publisher"), SERVER_CLIENT_ID), np.bool_)
    for name in RECORD_ATTRIBUTES if from_ngsi.any() else ():
        rows &= ~(from_ngsi & evaluate.true_rows(tree_of_text(f"exists {name}"), batch))
    return rows


class Selection(NamedTuple):
    """The rows of a log that were accepted since a time and match a filter. The filter None selects every row."""

    log: Log
    filter: Filter | None
    since_us: int

    def rows(self, slot: int, first: int, stop: int) -> Iterator[pa.RecordBatch]:
        """Yield the selected rows with offsets in [first, stop). Raises as `Log.rows`."""
        for table in self.log.rows(slot, first, stop):
            for batch in table.to_batches():
                batch = batch.filter(pc.greater_equal(batch.column("time_accepted").cast(pa.int64()), self.since_us))
                if len(batch):
                    yield batch if self.filter is None else batch.filter(pa.array(subscribed_rows(self.filter, batch)))

    def start_of_last(self, slot: int, count: int | None) -> int:
        """Return the offset from which a slot has at most `count` selected rows, or with None all of them."""
        first = end = self.log.slots()[slot].next
        oldest = min((one.first for one in self.log.segments(slot) if one.time_last_us >= self.since_us), default=end)
        if count is None:
            return oldest
        while count and first > oldest:  # search backwards, in growing steps
            stop, first = first, max(oldest, first - max(count, end - first))
            found = sorted(one for rows in self.rows(slot, first, stop) for one in rows.column("offset").to_pylist())
            if len(found) >= count:
                return int(found[-count])
            count -= len(found)
        return first
