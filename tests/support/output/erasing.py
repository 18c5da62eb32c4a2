"""Erases devices from a log, and searches its files without Kittiwake's readers."""

import pyarrow as pa
import pyarrow.parquet as pq

from cluster.messages.erasures import ErasureRequest
from cluster.output.continuity import segment_files
from cluster.output.erasures import store_erasure


def erase(disk, *devices, until_us, keys=("station",)):
    return store_erasure(disk, ErasureRequest(devices, keys, until_us))


def stored_text(disk):
    """Return the decoded content of every Parquet file in the log's folder, listed or not."""
    return "\n".join(repr(pq.read_table(pa.BufferReader(disk.read(path))).to_pylist()) for path in segment_files(disk))
