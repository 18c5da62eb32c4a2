"""Withholds a whole message (`language/mixed.py`) from a session that may not see all of its readings.

The matchers test the permission against the newest reading only. Joining the stricter test to every subscription would
slow down the index for all publications, whereas a search for the mark's name costs little.
"""

from collections.abc import Callable
from functools import lru_cache, partial

import numpy as np

from cluster.conditions.definition import UNRESTRICTED
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.language import decode_normal
from cluster.language.filter import parse
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.mixed import MIXED, POSITION, derived_mixed, matches_every_reading
from cluster.language.normal import NormalForm
from cluster.messages import RetainedPublication
from cluster.users.publishing_rights import decode_values
from cluster.users.template import EVERYWHERE
from cluster.wire.pieces import once_if_large
from cluster.wire.results import PUBLISHER_PREFIX, SCOPE_ATTRIBUTE, publisher_of

MARK = MIXED.encode()
"""Every encoded whole message contains these bytes."""


def without_forbidden(table: ClientTable, session: Session, chunk: Chunk, *, is_stored: bool = False) -> Chunk:
    """Remove the whole messages that have a reading which the session may not see. A stored one may lack its mark."""
    if session.permission.unrestricted_receive and not session.is_condition:
        return chunk
    has_mark = _has_mark(chunk.payload) if len(chunk) == 1 else MARK in chunk.payload
    if not has_mark and not (is_stored and POSITION.search(chunk.payload)):
        return chunk
    kept = [at for at, payload in enumerate(chunk.payloads()) if _passes(table, session, payload)]
    return chunk if len(kept) == len(chunk) else chunk.select(np.array(kept, np.int64))


def retained_without_forbidden(
    table: ClientTable, session: Session, retained: list[RetainedPublication]
) -> list[RetainedPublication]:
    """Like `without_forbidden`, for the retained messages of a new subscription."""
    if session.permission.unrestricted_receive and not session.is_condition:
        return retained
    return [one for one in retained if _passes(table, session, one.payload)]


@once_if_large
def _has_mark(publication: bytes) -> bool:
    return MARK in publication


@once_if_large
def _may_be_whole(publication: bytes) -> bool:
    return MARK in publication or bool(POSITION.search(publication) and derived_mixed(decode_values(publication)))


def _passes(table: ClientTable, session: Session, publication: bytes) -> bool:
    """Return False for a whole message that must be withheld, and report it."""
    if not _may_be_whole(publication) or _test_of(table, session)(publication):
        return True
    receiver = (
        repr(publisher_of(session.client_id)) if session.is_condition else f"the user {session.permission.user!r}"
    )
    table.withheld.record(receiver, str(decode_values(publication).get("topic", "")))
    return False


def _test_of(table: ClientTable, session: Session) -> Callable[[bytes], bool]:
    if not session.is_condition:
        return session.permission.admits
    # A condition's session is unrestricted, and has its definer's permission in its filter. A restarted process may
    # have no definitions yet, and then requires the entire filter of each reading.
    receives = table.condition_receives.get(publisher_of(session.client_id).removeprefix(PUBLISHER_PREFIX))
    if receives is not None:
        return partial(_is_input, _form_of(receives))
    forms = (one.normal_form for one in session.subscriptions.held.values() if one.normal_form is not None)
    return partial(_is_input, tuple(atoms for one in forms for atoms in decode_normal(one)))


@lru_cache(maxsize=1024)
def _form_of(receives: str) -> NormalForm:
    if receives in (UNRESTRICTED, "none"):
        return EVERYWHERE if receives == UNRESTRICTED else ()
    return parse(receives, WIDEST_LIMITS).normal_form


def _is_input(form: NormalForm, publication: bytes) -> bool:
    """Return whether a condition may read a publication. The results that it reads were computed for its definer."""
    values = decode_values(publication)
    return SCOPE_ATTRIBUTE in values or matches_every_reading(form, values)
