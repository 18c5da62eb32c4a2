"""What is wanted of a source, as an encoded filter, and how such answers are merged and compared.

An *answer* is a connection point's reply to a source's announcement: the readings that its subscribers want.
Many sources have the same announcement and get the same answers, so the results are cached.
"""

from functools import lru_cache
from typing import Final

from cluster.interest.merged import EVERYTHING, merged_filter
from cluster.language.covering import covers
from cluster.language.encoding import decode_normal, encode_normal
from cluster.language.normal import NormalForm

WANTS_NOTHING: Final = b""
WANTS_ALL: Final = encode_normal(EVERYTHING)


def form_of(answer: bytes) -> NormalForm:
    return decode_normal(answer) if answer else ()


def includes(wide: bytes, narrow: bytes) -> bool:
    """Return whether one answer is known to want every reading that another wants."""
    if wide in (narrow, WANTS_ALL) or not narrow:
        return True
    return bool(wide) and narrow != WANTS_ALL and _covers(wide, narrow)


def union(basis: bytes, one: bytes, other: bytes) -> bytes:
    """Return an answer that wants all that two answers want of a source whose readings satisfy the filter `basis`."""
    if includes(one, other):
        return one
    return other if includes(other, one) else _merged(basis, one, other)


def with_filter(basis: bytes, answer: bytes, form: NormalForm) -> bytes:
    """Return an answer that also wants what a subscription's filter matches. The result has a limited size."""
    return union(basis, answer, _merged(basis, WANTS_NOTHING, encode_normal(form))) if form else answer


@lru_cache(maxsize=256)
def _covers(wide: bytes, narrow: bytes) -> bool:
    return covers(form_of(wide), form_of(narrow))


@lru_cache(maxsize=64)
def _merged(basis: bytes, one: bytes, other: bytes) -> bytes:
    form = merged_filter(decode_normal(basis), (form_of(one), form_of(other)))
    return encode_normal(form) if form else WANTS_NOTHING
