"""Decides which of the matching subscriptions receive a result of a condition (a named rule in the cluster).

A result often repeats the attributes of a reading. If every matching subscription received it, subscribers would see
readings twice, and a condition would consume its own results. So a result is delivered only to:

* a subscription that matches through a branch of its filter that names the attribute `condition`, if the user may
  receive the result (`Permission.admits`);
* the subscriptions to the shared rule that produced it;
* a condition defined with `of`, which receives nothing but results, whatever attributes clients publish.

The end and the start at a change of severity go only to subscriptions that test the severity. Others would take them
for an all-clear and a new alarm. As a retained message, that start is for all, because it has replaced the first one.

The NGSI server's own records, and its internal attributes in an entity, are delivered only to that server.
A gateway's summary is delivered only to the report for which it was computed.
"""

from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace

from cluster.conditions.asking import accepted_tree, asks_for, is_unasked_change
from cluster.conditions.instances import generation_of
from cluster.conditions.placement import report_id
from cluster.conditions.runner import OF_RESULTS
from cluster.config.ngsi import SERVER_CLIENT_ID
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.state.records import Session
from cluster.language import decode_normal
from cluster.language.holds import normal_matches
from cluster.language.inputs import conjunctions_naming
from cluster.language.normal import NormalForm
from cluster.language.tree import Tree
from cluster.messages import Deliver, RetainedPublication
from cluster.rules.summary import unpack
from cluster.wire import columns
from cluster.wire.columns import UINT32
from cluster.wire.reserved import CHANGE_ATTRIBUTES, RECORD_ATTRIBUTES
from cluster.wire.results import NAME_ATTRIBUTE, PUBLISHER_PREFIX, SHARED_ATTRIBUTE, SHARED_PREFIX
from cluster.wire.retention import WITHDRAWALS

_attributes = msgspec.msgpack.Decoder(dict[str, Any]).decode
_NAME_BYTES = NAME_ATTRIBUTE.encode()
_raw_attributes = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode
_encode = msgspec.msgpack.Encoder().encode


class SummaryAudience:
    """Addresses the summaries in one Deliver message. `placed` is `ClientTable.placed`."""

    def __init__(self, message: Deliver, placed: Mapping[str, str]) -> None:
        self._placed = placed
        self._summaries = {
            (run.publisher, run.instance, run.first_sequence + at)
            for run in message.summaries
            for at in range(run.count)
        }

    def addressed(self, session: Session, chunk: Chunk) -> Chunk:
        """Unpack this session's summaries in a batch of notifications, and remove all other summaries."""
        own_report, pieces = self._report_of(session), []
        for run, sequence, payload in chunk.publications():
            if (*chunk.runs[run][:2], sequence) not in self._summaries:
                pieces.append(payload)
            else:
                summary = unpack(payload) if own_report else None
                pieces.append(summary[1] if summary and summary[0] == own_report else b"")  # (report id, payload)
        return with_payloads(chunk, pieces)

    def _report_of(self, session: Session) -> str:
        if not session.is_condition or session.durable is None:
            return ""
        # A session that migrates here has no instance yet, and a restarted process may have no definitions yet.
        known = self._placed.get(session.client_id)
        return known or report_id(session.client_id, generation_of(session.durable.instance))


def needs_addressing(runs: list[tuple[str, int, int]]) -> bool:
    """Return whether a publisher is a condition or the NGSI server."""
    for publisher, _, _ in runs:  # this loop is hot, and `any` and `startswith` are slow
        if publisher == SERVER_CLIENT_ID or (PUBLISHER_PREFIX in publisher and publisher.startswith(PUBLISHER_PREFIX)):
            return True
    return False


def has_results(runs: list[tuple[str, int, int]]) -> bool:
    return any(run[0].startswith(PUBLISHER_PREFIX) for run in runs)


def takes_results_only(session: Session) -> bool:
    """Return whether the session runs a condition defined with `of`, which consumes the results of other rules."""
    return session.is_condition and OF_RESULTS in session.subscriptions.held


def without_internal(session: Session, chunk: Chunk) -> Chunk:
    """Remove the NGSI server's records and internal attributes from a batch, unless the session is that server's."""
    if _is_ngsi_server(session) or all(run[0] != SERVER_CLIENT_ID for run in chunk.runs):
        return chunk
    pieces = [_public_part(chunk.runs[run][0], payload) for run, _, payload in chunk.publications()]
    return with_payloads(chunk, pieces)


def with_payloads(chunk: Chunk, pieces: list[bytes]) -> Chunk:
    """Replace the publications of a batch. An empty piece removes its notification."""
    chunk = replace(chunk, lengths=columns.pack(UINT32, map(len, pieces)), payload=b"".join(pieces))
    return chunk if all(pieces) else chunk.select(np.flatnonzero(columns.u32(chunk.lengths)))


def addressed(session: Session, chunk: Chunk) -> Chunk:
    """Filter a batch of notifications, removing the results that this session must not receive."""
    if not (needs_addressing(chunk.runs) and has_results(chunk.runs)) and not takes_results_only(session):
        return chunk
    numbers = iter(columns.unpack(UINT32, chunk.numbers))
    kept = [
        _is_for(session, next(numbers), chunk.runs[run][0], payload, is_live=True)
        for (run, _, payload), matches in zip(chunk.publications(), columns.unpack(UINT32, chunk.matches), strict=True)
        for _ in range(matches)
    ]
    return chunk if all(kept) else chunk.with_hits(np.array(kept))


def addressed_retained(
    session: Session, number: int, publications: list[RetainedPublication]
) -> list[RetainedPublication]:
    """Return the retained messages without the results and records that the subscription must not receive."""
    kept = []
    for one in publications:
        if one.publisher == SERVER_CLIENT_ID and not _is_ngsi_server(session):
            one = replace(one, payload=_public_part(one.publisher, one.payload))
        if one.payload and _is_for(session, number, one.publisher, one.payload):
            kept.append(one)
    return kept


def _is_ngsi_server(session: Session) -> bool:
    return f"{session.client_id}/".startswith(f"{SERVER_CLIENT_ID}/")


def _public_part(publisher: str, payload: bytes) -> bytes:
    """Return a publication without the NGSI server's internal attributes, or no bytes for one of its records."""
    if publisher != SERVER_CLIENT_ID:
        return payload
    attributes = _raw_attributes(payload)
    if not RECORD_ATTRIBUTES.isdisjoint(attributes):
        return b""
    return _encode({name: one for name, one in attributes.items() if name not in CHANGE_ATTRIBUTES})


def _is_for(session: Session, number: int, publisher: str, payload: bytes, *, is_live: bool = False) -> bool:
    """Return whether subscription `number` receives a publication that it matches. See the module docstring."""
    is_result = publisher.startswith(PUBLISHER_PREFIX)
    is_shared = publisher.startswith(SHARED_PREFIX, len(PUBLISHER_PREFIX))
    held = session.subscriptions.held.get(number)
    if is_result and is_live and held is not None and is_unasked_change(held.normal_form, publisher, payload):
        return False
    if session.is_condition:
        return (is_result and not is_shared) if number == OF_RESULTS else not is_result
    if not is_result:
        return True
    if held is None or held.normal_form is None or _NAME_BYTES not in held.normal_form:
        return False
    if publisher == WITHDRAWALS and not session.permission.unrestricted_receive:
        return False  # a role such as `missing patient` would admit it, and so reveal a patient's key
    if session.permission.names_conditions and not is_shared:
        # The normal form includes the permission, so it names the attribute even if the client's filter does not.
        return asks_for(_own_filter(session, number), _attributes(payload)) and session.permission.admits(payload)
    branches, is_whole = _branches_requiring(held.normal_form, SHARED_ATTRIBUTE if is_shared else NAME_ATTRIBUTE)
    return (is_whole or normal_matches(branches, _attributes(payload))) and session.permission.admits(payload)


def _own_filter(session: Session, number: int) -> Tree:
    """Return a subscription's filter as the client wrote it, with the current values of its `$names` filled in."""
    filters = session.context_filters
    if filters is not None and number in filters.by_number:
        return filters.exact(number)
    return accepted_tree(session.spelling(number))


@lru_cache(maxsize=1024)
def _branches_requiring(encoded: bytes, attribute: str) -> tuple[NormalForm, bool]:
    """Return the filter's `or` branches that require the attribute, and whether every branch requires it."""
    form = decode_normal(encoded)
    branches = conjunctions_naming(form, attribute)
    return branches, len(branches) == len(form)
