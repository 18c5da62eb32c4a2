"""Reads the past as a connection point does."""

import msgspec

from cluster.wire import columns


def reads(reader_of, request):
    """Yield each read's result, and its rows as (publisher, instance, time, sequence, attributes)."""
    while request.offsets != request.end:
        read, rows = reader_of().read(request), []
        assert not read.error
        for runs, run, sequence, lengths, payload in read.batches:
            payloads = columns.cut(payload, columns.unpack(columns.UINT32, lengths))
            assert len(payload) <= request.size or len(payloads) == 1
            numbers = zip(columns.unpack(columns.UINT32, run), columns.unpack(columns.UINT64, sequence), strict=True)
            rows += [
                (*runs[at], n, msgspec.msgpack.decode(one)) for (at, n), one in zip(numbers, payloads, strict=True)
            ]
        yield read, rows
        request = request._replace(offsets=read.offsets)
