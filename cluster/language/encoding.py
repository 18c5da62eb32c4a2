"""Serialises a filter's normal form as msgpack, for messages from access points to matchers and for snapshots.

Numbers keep their type and exact value: 64-bit integers stay integers, and floats stay doubles, including -0.0.
"""

import math
import re

import msgspec

from cluster.errors import CodecError, FilterError
from cluster.language import patterns
from cluster.language.normal import (
    ANY_KIND,
    InPolygon,
    Interval,
    Kinds,
    Near,
    NormalForm,
    OneOf,
    Pattern,
    StringInterval,
)
from cluster.language.polygon import area_of
from cluster.language.terms import term_of
from cluster.language.tree import TERM, is_term

_TERM = re.compile(TERM.encode())
_ENCODER = msgspec.msgpack.Encoder()
_DECODER = msgspec.msgpack.Decoder(NormalForm)
_CONJUNCTIONS = msgspec.msgpack.Decoder(list[msgspec.Raw])


def encode_normal(form: NormalForm) -> bytes:
    return _ENCODER.encode(form)


def encoded_disjunction(forms: list[bytes]) -> bytes:
    """Combine encoded filters into one that matches whatever any of them matches, without fully decoding them."""
    if len(forms) == 1:
        return forms[0]
    return _ENCODER.encode([conjunction for form in forms for conjunction in _CONJUNCTIONS.decode(form)])


def decode_normal(data: bytes) -> NormalForm:
    """Decode and validate a filter in disjunctive normal form. Raises CodecError for invalid bytes."""
    try:
        form = _DECODER.decode(data)
        _check(form)
        if _TERM.search(data):
            for name in filter(is_term, {getattr(atom, "attribute", "") for atoms in form for atom in atoms}):
                term_of(name)
    except (msgspec.DecodeError, ValueError, FilterError, RecursionError) as error:
        raise CodecError(f"not a normal form: {error}") from error
    return form


def _check(form: NormalForm) -> None:
    """Raise ValueError if the normal form violates an invariant that its types cannot express."""
    if not form:
        raise ValueError("no conjunction")
    for conjunction in form:
        for atom in conjunction:
            numbers: tuple[object, ...] = ()
            if type(atom) is Interval:  # by far the most common atom, so test it first
                numbers = (atom.low, atom.high)
                if atom.low is None and atom.high is None:
                    raise ValueError("an interval without bounds")
            elif isinstance(atom, Kinds):
                if not 0 < atom.mask < ANY_KIND:
                    raise ValueError(f"mask {atom.mask}")
            elif isinstance(atom, StringInterval):
                if atom.low is None and atom.high is None:
                    raise ValueError("an interval without bounds")
            elif isinstance(atom, OneOf):
                numbers = atom.values
                if not atom.values:
                    raise ValueError("a member of nothing")
            elif isinstance(atom, Pattern):
                if atom.operator not in patterns.OPERATORS:
                    raise ValueError(f"operator {atom.operator!r}")
                patterns.check_pattern(atom.operator, atom.text)
            elif isinstance(atom, Near):
                numbers = (atom.centre_latitude, atom.centre_longitude, atom.metres)
            elif isinstance(atom, InPolygon):
                area_of(atom.area)
            for number in numbers:
                if isinstance(number, float) and not math.isfinite(number):
                    raise ValueError("a number that isn't finite")
