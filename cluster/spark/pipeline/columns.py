"""The columns of the tables, and the decision which attributes become columns."""

import itertools
import re
from collections.abc import Mapping

from cluster.config.pipeline import TableSettings
from cluster.errors import SparkError
from cluster.payloads.device_messages import FALLBACKS
from cluster.wire.reserved import CHANGE_ATTRIBUTES
from cluster.wire.results import HIDDEN

Columns = dict[str, str]
"""The names of Delta Lake's types, by column."""
Sources = dict[str, str]
"""Maps a column to its attribute, if their names differ. A derived column maps to DERIVED + its name in `derive`."""
Shape = dict[str, set[str]]
"""The attributes of a batch, each with the MAPS in which it occurs, plus NUMERALS if it occurs as numeric text."""

TIME, BATCH, RESCUED = "time", "_batch", "_rescued"
START, VERSION = "start", "version"
TEXT_MAP = "map<string,string>"

_ORIGIN = {"_publisher": "string", "_accepted": "timestamp", "_slot": "integer", "_offset": "long", BATCH: "long"}
FIXED: Columns = {TIME: "timestamp", **_ORIGIN, RESCUED: TEXT_MAP}
REJECTED: Columns = {TIME: "timestamp", **_ORIGIN, "expectation": "string", "attributes": "string"}
ACCEPTED_ORDER = ("_accepted", "_slot", "_offset", BATCH)
"""The columns that order rows by their acceptance."""
EDGES = ("first", *(f"_value_{place}" for place in range(2, 8)), "last")
AGGREGATE: Columns = {
    "key": "string",
    "quantity": "string",
    START: "timestamp",
    "readings": "long",
    **dict.fromkeys(("mean", "min", "max", "sum"), "double"),
    VERSION: "long",
    **dict.fromkeys(("first", "last", "increase"), "double"),
    **dict.fromkeys(("resets", "strays"), "long"),
    "gap_s": "double",
    **dict.fromkeys(("_first_time", "_last_time"), "timestamp"),
    **dict.fromkeys(("_inner_increase", "_inner_gap_s", *EDGES[1:-1]), "double"),
    **dict.fromkeys(("_inner_resets", "_inner_strays"), "long"),
}
"""`windows.py` explains the internal columns, whose names start with an underscore."""

ATTRIBUTES_MAX = 500  # beyond this many columns, new attributes are stored as text in RESCUED
NUMBERS_MAX = 1000
"""A table with ATTRIBUTES_MAX columns still adds numeric ones, up to this total."""
NAME_MAX = 255
MAPS = {"numbers": "double", "integers": "double", "flags": "boolean", "strings": "string"}
"""The log stores attributes in these map columns, by type. The first map that has an attribute decides the type of
its new column, so that an occasional "n/a" among numbers does not make the column text.
"""
NUMERALS, DERIVED = "numerals", HIDDEN  # see `Shape` and `Sources`

_ILLEGAL = re.compile(r"[\x00-\x20\x7f,;{}()=`]+")
"""The characters that some readers of Delta Lake refuse in a column's name."""
_SUFFIXES = {"double": "number", "long": "number", "boolean": "flag", "string": "text"}


class Layout:
    """The columns of a table, and the attributes that they hold. An attribute has at most one column of each type."""

    def __init__(self, columns: Mapping[str, str], sources: Mapping[str, str]) -> None:
        self.columns = dict(columns)
        self.sources = {name: one for name, one in sources.items() if name in columns}
        self.by_attribute: dict[str, dict[str, str]] = {}
        """The columns of each attribute by their type, the oldest first."""
        self._folded_names = set(map(_folded, columns))
        for name, kind in attributes_of(columns).items():
            if kind in _SUFFIXES:  # other programs may add columns of any type
                self.by_attribute.setdefault(sources.get(name, name), {})[kind] = name

    def add(self, source: str, kind: str, *, is_suffixed: bool = False) -> None:
        """Add a column unless it exists, under the first free name such as `temp`, `temp_number`, `temp_number_2`."""
        if kind in self.by_attribute.setdefault(source, {}):
            return
        stem = "_".join(filter(None, _ILLEGAL.split(source)))[:NAME_MAX]
        suffixed = f"{stem[: NAME_MAX - 15]}_{'derived' if source.startswith(DERIVED) else _SUFFIXES[kind]}"
        numbered = (f"{suffixed}_{one}" for one in itertools.count(2))
        names = itertools.chain([suffixed] if is_suffixed else [stem, suffixed], numbered)
        name = next(one for one in names if one and _folded(one) not in self._folded_names)
        self.columns[name], self.by_attribute[source][kind] = kind, name
        self._folded_names.add(_folded(name))
        if name != source:
            self.sources[name] = source

    def with_found(self, shape: Shape, table: TableSettings) -> Layout:
        """Give each new attribute a column, and a numeric one to each attribute that has its first number."""
        layout, skipped = Layout(self.columns, self.sources), {table.time, *declared(table)}
        for name in sorted(shape, key=lambda one: not _is_legal(one)):  # so that `a b` does not take the name of `a_b`
            if name in skipped or name.startswith(HIDDEN) or name in CHANGE_ATTRIBUTES or len(name) > NAME_MAX:
                continue
            kinds = [kind for one, kind in MAPS.items() if one in shape[name]]
            count = len(layout.columns) - len(FIXED)
            if name not in layout.by_attribute and count < ATTRIBUTES_MAX:
                layout.add(name, kinds[0])
            is_numeric = "double" in kinds or (NUMERALS in shape[name] and name not in FALLBACKS)
            if is_numeric and (count < NUMBERS_MAX or name in FALLBACKS):
                layout.add(name, "double")
            # FALLBACKS name the device if the key is missing, so they get columns even beyond the limits.
            if name in FALLBACKS and "string" in kinds:
                layout.add(name, "string")
        return layout


def attributes_of(columns: Mapping[str, str]) -> Columns:
    return {name: kind for name, kind in columns.items() if name not in FIXED}


def declared(table: TableSettings) -> Columns:
    return {**dict.fromkeys(table.keys, "string"), **table.columns}


def with_declared(columns: Columns, table: TableSettings) -> Columns:
    """Add the keys, and the declared attributes whose names are free. The next batch adds the others.

    Raises:
        SparkError: No table can have a key of that name.
    """
    for name in table.keys:
        if not _is_legal(name) or name.lower() in FIXED:
            raise SparkError(
                f"`{name}` cannot be the key: its name has no spaces and none of ,;{{}}()=`, "
                f"and is none of {', '.join(FIXED)}"
            )
    layout = Layout(columns, {})
    for name, kind in declared(table).items():
        layout.add(name, kind)
    return {name: kind for name, kind in layout.columns.items() if name not in layout.sources}


def clashing(columns: Columns, table: TableSettings, sources: Sources) -> list[str]:
    """Return the `columns` settings whose type differs from the type of the attribute's oldest column."""
    oldest_types = {name: next(iter(kinds)) for name, kinds in Layout(columns, sources).by_attribute.items()}
    return [f"columns.{name}" for name, kind in declared(table).items() if oldest_types.get(name, kind) != kind]


def rebuilt(columns: Columns, table: TableSettings, sources: Sources) -> Layout:
    """Keep the columns for a rebuild, except those of retyped attributes and of expressions that are gone."""
    gone = {one.removeprefix("columns.") for one in clashing(columns, table, sources)}
    gone |= {one for one in sources.values() if one.startswith(DERIVED) and one[1:] not in table.derive}
    kept = {name: kind for name, kind in columns.items() if sources.get(name, name) not in gone}
    return Layout(with_declared(FIXED | kept, table), {name: one for name, one in sources.items() if name in kept})


def _is_legal(name: str) -> bool:
    return 0 < len(name) <= NAME_MAX and not _ILLEGAL.search(name)


def _folded(name: str) -> str:
    """Fold case so that names which Java or Rust consider equal, such as µ and Greek mu, get the same result."""
    return name.upper().casefold().replace("\N{COMBINING DOT ABOVE}", "")
