"""Serialises a batch's matches as the columns of the result message that a matcher sends to an exit point.

The output is a header of HEAD_BYTES followed by these columns, each sized for its maximum length (`answers.py` computes
the same offsets). A run is the hits of one publication for one client.

    clients        64 bits per run
    publications   32 bits per publication: its index within the ranges
    notifications  32 bits per publication: its number of runs
    lengths        32 bits per publication: its size in bytes
    matches        32 bits per run: its number of hits
    numbers        32 bits per hit: the low bits of the subscription id
    payload        the concatenated publications
"""

from cluster.index.kernel import strings
from cluster.index.kernel.compiled import compiled
from cluster.index.kernel.entries import ACCEPTED
from cluster.index.kernel.machine import load32, load64, store32, store64
from cluster.index.kernel.search import F_HITS, F_HITS_AT, F_RUNS, F_RUNS_AT, RUN_BYTES, RUN_CLIENT, RUN_FIRST_HIT
from cluster.index.kernel.walk import W_COUNT, W_SIZE, places_in

# Field offsets in the output header and in the request. `answer` describes both.
_MATCHED, _PUBLICATIONS, _RUNS, _HITS, _PAYLOAD_BYTES, HEAD_BYTES = 0, 8, 16, 24, 32, 40
_SEND_ALL, _ID_MASK, _RANGE_COUNT, _RANGES = 0, 8, 16, 24
_RANGE_STOP, _RANGE_BYTES = 8, 16  # a range is two words: start and stop


@compiled
def answer(payload: int, lengths: int, parsed: int, result: int, request: int, target: int) -> int:
    """Write a batch's matches to `target` as result message columns, and return the number of publications written.

    The header receives the number of publications with hits, then the numbers of publications, runs, hits and payload
    bytes written. The payload is not copied if it equals the whole batch.

    Args:
        parsed: The output of `walk.walk` for the batch.
        result: The header of the hits, as written by `search.match`.
        request: Words: 1 to include well-formed publications without hits; the mask of a subscription id's low bits;
            the number of ranges of publication indexes to answer for; and each range's start and stop.
    """
    size = load64(parsed + W_SIZE)
    count = load64(parsed + W_COUNT)
    _, reasons, _ = places_in(parsed)
    hits = load64(result + F_HITS)
    run_count = load64(result + F_RUNS)
    subscriptions = load64(result + F_HITS_AT)
    runs = load64(result + F_RUNS_AT)
    send_all = load64(request + _SEND_ALL)
    mask = load64(request + _ID_MASK)
    range_count = load64(request + _RANGE_COUNT)
    ranges = request + _RANGES
    publications_max = count if send_all else min(count, run_count)
    clients = target + HEAD_BYTES
    publications = clients + 8 * run_count
    notifications = publications + 4 * publications_max
    lengths_out = notifications + 4 * publications_max
    matches = lengths_out + 4 * publications_max
    numbers = matches + 4 * run_count
    payload_out = numbers + 4 * hits
    matched = 0  # publications with hits
    written = 0  # publications in the output
    written_runs = 0
    written_hits = 0
    written_bytes = 0
    uncopied = 0  # the payload bytes from here to `uncopied_end` have yet to be copied
    uncopied_end = 0
    copied = 0  # payload bytes
    publication = 0
    offset = 0  # of `publication` in the payload
    run = 0
    before = 0  # number of publications in the previous ranges
    for index in range(range_count):
        begin = load64(ranges + _RANGE_BYTES * index)
        end = load64(ranges + _RANGE_BYTES * index + _RANGE_STOP)
        while publication < begin:
            offset += load32(lengths + 4 * publication)
            publication += 1
        while run < run_count and load64(runs + RUN_BYTES * run) < begin:
            run += 1
        while publication < end:
            if send_all == 0:
                # Skip to the next publication with hits.
                upcoming = end
                if run < run_count:
                    upcoming = min(load64(runs + RUN_BYTES * run), end)
                while publication < upcoming:
                    offset += load32(lengths + 4 * publication)
                    publication += 1
                if publication == end:
                    break
            first_run = written_runs
            while run < run_count and load64(runs + RUN_BYTES * run) == publication:
                at = runs + RUN_BYTES * run
                first = load64(at + RUN_FIRST_HIT)
                last = hits  # a run's hits end where those of the next run begin
                if run + 1 < run_count:
                    last = load64(at + RUN_BYTES + RUN_FIRST_HIT)
                store64(clients + 8 * written_runs, load64(at + RUN_CLIENT))
                store32(matches + 4 * written_runs, last - first)
                to = numbers + 4 * (written_hits - first)
                for row in range(first, last):
                    store32(to + 4 * row, load64(subscriptions + 8 * row) & mask)
                written_hits += last - first
                written_runs += 1
                run += 1
            publication_runs = written_runs - first_run
            if publication_runs:
                matched += 1
            length = load32(lengths + 4 * publication)
            if publication_runs or load64(reasons + 8 * publication) == ACCEPTED:
                store32(publications + 4 * written, before + publication - begin)
                store32(notifications + 4 * written, publication_runs)
                store32(lengths_out + 4 * written, length)
                written += 1
                written_bytes += length
                if offset != uncopied_end:  # a publication was left out; adjacent ones are copied in one piece
                    strings.copy(payload + uncopied, payload_out + copied, uncopied_end - uncopied)
                    copied += uncopied_end - uncopied
                    uncopied = offset
                uncopied_end = offset + length
            offset += length
            publication += 1
        before += end - begin
    if written_bytes != size:
        strings.copy(payload + uncopied, payload_out + copied, uncopied_end - uncopied)
    store64(target + _MATCHED, matched)
    store64(target + _PUBLICATIONS, written)
    store64(target + _RUNS, written_runs)
    store64(target + _HITS, written_hits)
    store64(target + _PAYLOAD_BYTES, written_bytes)
    return written
