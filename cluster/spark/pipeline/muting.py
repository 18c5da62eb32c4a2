"""Keeps what an import changes in the aggregates from being published to the broker.

A table of aggregates records the ranges of its versions that are *muted*, and the publisher skips the rows that last
changed in one. A range begins while the aggregates are current, before an import's batch is committed. It ends when
they are current again, and until then the table loads nothing from the log. No version therefore mixes both kinds of
rows, even after a kill.
"""

from collections.abc import Sequence
from contextlib import suppress

import numpy as np
import pyarrow as pa
from msgspec.structs import replace

from cluster.spark.pipeline.changes import read_published
from cluster.spark.pipeline.columns import VERSION
from cluster.spark.pipeline.delta import ForeignTableError, Table
from cluster.spark.pipeline.state import Muted


def is_muted(target: Table) -> bool:
    with suppress(ForeignTableError):  # which must not stop the loading of rows
        return (target.exists or target.refresh()) and any(one.last is None for one in target.state.muted)
    return False


def mute(targets: Sequence[Table]) -> None:
    """Mute the following versions, and drop the ranges that the publisher has passed."""
    for target in (one for one in targets if not is_muted(one)):
        published = read_published(target.lake, target.name)
        done = published.done if published is not None else None
        passed = done.version if done is not None and done.generation == target.state.generation else -1
        ahead = [one for one in target.state.muted if one.last is not None and one.last > passed]
        target.commit(replace(target.state, muted=[*ahead, Muted(target.version + 1, None)]), [])


def unmute(targets: Sequence[Table]) -> None:
    for target in filter(is_muted, targets):
        *earlier, current = target.state.muted
        target.commit(replace(target.state, muted=[*earlier, Muted(current.first, target.version)]), [])


def without_muted(windows: pa.RecordBatch, muted: Sequence[Muted]) -> pa.RecordBatch:
    versions, is_kept = np.asarray(windows[VERSION].fill_null(0)), np.ones(len(windows), np.bool_)
    for one in muted:
        is_kept &= (versions < one.first) | (versions > (np.inf if one.last is None else one.last))
    return windows if is_kept.all() else windows.filter(is_kept)
