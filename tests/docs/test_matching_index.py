"""The worked example of the index's manual, calculated by the index; where things are filed is read from its memory."""

import json
import struct

from cluster.index import DecodedBatch, Index
from cluster.index.kernel import layout as at
from cluster.index.kernel.inputs import EQUAL
from cluster.index.kernel.structures import (
    B_COUNT,
    B_ITEMS,
    B_RESIDUE,
    BY_NOTHING,
    BY_PREDICATE,
    KEY_ACCESS,
)
from cluster.language import parse
from tests.support import manual
from tests.support.cluster.index_check import hit_rows
from tests.support.manual import code

CLIENTS = {1: 7, 2: 7, 3: 8, 4: 8, 5: 9}


def table(*heading: str) -> list[list[str]]:
    return manual.table(manual.page("internals/matching-index.md"), *heading)


FILTERS = {int(number): parse(code(text)) for number, text in table("subscription", "filter")}


def filled() -> Index:
    index = Index()
    for number, filter in FILTERS.items():
        index.add(number, filter.normal_form, CLIENTS[number])
    return index


def word(index: Index, place: int) -> int:
    return int(struct.unpack_from("<q", index._map, place)[0])


def half(index: Index, place: int) -> int:
    return int(struct.unpack_from("<I", index._map, place)[0])


def text_at(index: Index, ref: int) -> str:
    return index._map[ref + 16 : ref + 16 + word(index, ref + 8)].decode()


def filed_under(index: Index, cluster: int) -> str:
    """Return what leads to a cluster, in the manual's words."""
    access = word(index, word(index, at.K_KEY + 8 * cluster) + KEY_ACCESS)
    kind, number = access & 0xFF, access >> 8
    if kind == BY_NOTHING:
        return "nothing"
    if kind == BY_PREDICATE:
        meta = word(index, at.P_META + 8 * number)
        name = text_at(index, word(index, at.A_NAME + 8 * (meta >> 16)))
        operator = "==" if meta & 0xFF == EQUAL else "starts_with"
        return f'`{name} {operator} "{text_at(index, word(index, at.P_BODY + 8 * number))}"`'
    return f"a range of `{text_at(index, word(index, at.A_NAME + 8 * number))}`"


def places(index: Index) -> dict[int, tuple[str, str]]:
    """Return for each conjunction, by its number, what it is filed under and whether more of it is verified."""
    found = {}
    for cluster in range(1, word(index, at.H_CLUSTERS) + 1):
        root = word(index, at.K_ROOT + 8 * cluster)
        for place in range(half(index, root + B_COUNT)):
            verified = word(index, root + B_RESIDUE) >> place & 1
            conjunction = half(index, root + B_ITEMS + 4 * place)
            found[conjunction] = (filed_under(index, cluster), "yes" if verified else "no")
    return found


def test_conjunctions_are_filed_where_the_manual_says() -> None:
    index = filled()
    filed = places(index)
    told = table("indexed under", "conjunction", "subscription", "needs verification")
    # Conjunctions have numbers in the order in which they were added.
    added = [(number, text) for number, filter in FILTERS.items() for text in filter.describe().splitlines()]
    rows = [[filed[n][0], f"`{text}`", str(number), filed[n][1]] for n, (number, text) in enumerate(added, 1)]
    assert told == rows
    assert word(index, at.H_CLUSTERS_LIVE) == len({row[0] for row in told}) == 6


def test_publications_match_what_the_manual_says() -> None:
    rows = table("publication", "matches")
    hits = hit_rows(filled().match(DecodedBatch.of([json.loads(code(publication)) for publication, _ in rows])))
    for place, (_, told) in enumerate(rows):
        assert ", ".join(str(number) for where, _, number in hits if where == place) == told
