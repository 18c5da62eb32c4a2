"""Resolves a SenML pack (RFC 8428), in its JSON or CBOR representation, into readings.

Base fields apply to their own record and all later ones, until they are redefined. The records that share a base name
and a time form one reading, until a name repeats. The base name becomes `device` instead of a prefix of each name, so
that one filter such as `temp > 25` covers all devices.

A record has a name `n`, unit `u`, time `t`, sum `s`, and a number `v`, string `vs` or Boolean `vb`. For example,
`[{"bn": "roof/", "n": "temp", "u": "Cel", "v": 20}]` yields device = "roof", temp = 20 and temp.unit = "Cel".
"""

from typing import Any, Final

from cluster.payloads.decoded import BROKEN, DecodedReadings, Measured, Pairs, UndecodableError, check_count
from cluster.payloads.text import number_if_obvious

_CBOR_LABELS: Final = dict(enumerate(("bs", "bv", "bu", "bt", "bn", "bver", "n", "u", "v", "vs", "vb", "s", "t"), -6))
_BASE_FIELDS: Final = ("bn", "bt", "bu", "bv", "bs")  # base name, time, unit, value and sum
_NAME_LABELS: Final = ("n", "bn", 0, -2)  # the numbers are the same labels in CBOR
_VALUE_LABELS: Final = frozenset({"v", "vs", "vb", "s", 2, 3, 4, 5})
_ABSOLUTE_FROM_S: Final = 2**28
"""Smaller times are relative to the present (RFC 8428, section 4.5.3)."""
_NAME_CHARACTERS: Final = 256


def is_pack(document: Any) -> bool:
    """Return whether a decoded JSON or CBOR document looks like a SenML pack, judging by its first records."""
    if type(document) is not list:
        return False
    records = [record for record in document[:4] if type(record) is dict]
    is_named = any(type(record.get(label)) is str for record in records for label in _NAME_LABELS)
    return is_named and any(not _VALUE_LABELS.isdisjoint(record) for record in records)


def resolve_pack(pack: Any) -> DecodedReadings:
    """Apply the base fields, and group the records into readings. Raises UndecodableError."""
    if type(pack) is not list:
        raise UndecodableError("is not a SenML pack, which is a list of records")
    check_count(len(pack))
    base: dict[str, Any] = {}
    readings: dict[tuple[str, float, int], Measured] = {}  # by (base name, time, how often the name has occurred)
    repeats: dict[tuple[str, float, str], int] = {}  # the occurrences of each (base name, time, name)
    copies: set[tuple[str, str]] = set()
    events: set[str] = set()
    skipped = 0
    for raw_record in pack:
        if type(raw_record) is not dict:
            skipped += 1
            continue
        record = {_CBOR_LABELS.get(label, label): value for label, value in raw_record.items()}
        base.update((field, record[field]) for field in _BASE_FIELDS if field in record)
        base_name, time_s = _text(base.get("bn")), _sum(base.get("bt", 0), record.get("t", 0))
        if values := _values(record, base, base_name, copies):
            time_s = time_s if time_s == time_s else 0  # an invalid time is NaN
            name, _ = values[0]
            if record.get("t"):
                events.update(one for one, _ in values)
            identity = base_name, time_s, name
            repeats[identity] = repeats.get(identity, 0) + 1
            if (key := (base_name, time_s, repeats[identity])) not in readings:
                readings[key] = _reading(base_name, time_s)
            readings[key].values.extend(values)
    return DecodedReadings(list(readings.values()), skipped, frozenset(copies), events=frozenset(events))


def _reading(base_name: str, time_s: float) -> Measured:
    source: Pairs = [("device", base_name.rstrip(":/._-"))] if base_name else []
    return Measured([], source, time_s) if time_s >= _ABSOLUTE_FROM_S else Measured([], source, None, time_s)


def _values(record: dict[Any, Any], base: dict[str, Any], base_name: str, copies: set[tuple[str, str]]) -> Pairs:
    """Return a record's value, sum and unit. A record without a name is named after its unit, or else `value`.

    If the value gets further names, they are added to `copies`.
    """
    unit = _text(record.get("u", base.get("bu")))
    own_name = _text(record.get("n"))
    names = [own_name or unit or "value"]
    if unit in ("lat", "lon") and unit not in names:
        names.append(unit)
    if base_name[-1:].isalpha() and own_name[:1].isalpha():
        names.append(base_name + own_name)  # without a separator, the base name is the first part of a word
    if len(names) > 1:
        copies.update((names[0], name) for name in names[1:])
    values = [record[label] for label in ("vs", "vb") if label in record]
    if "v" in record:
        values.append(_sum(base.get("bv", 0), record["v"]))
    found: Pairs = [(name, value) for name in names for value in values]
    if "s" in record:
        found.append((f"{names[0]}.sum", _sum(base.get("bs", 0), record["s"])))
    if found and unit and unit != names[0]:
        found.append((f"{names[0]}.unit", unit))
    return found


def _text(value: Any) -> str:
    return value[: _NAME_CHARACTERS + 1] if type(value) is str else ""


def _sum(base: Any, own: Any) -> float:
    """Add a record's field to its base field. Return BROKEN unless both are numbers."""
    if type(base) is int and not base and type(own) is float:
        return own
    terms = number_if_obvious(base), number_if_obvious(own)
    if all(type(term) is float or (type(term) is int and abs(term) < 2**64) for term in terms):
        total: float = terms[0] + terms[1]
        return total
    return BROKEN
