"""Spark and the broker's rules agree on what a position is, and on the distance between two."""

from itertools import product

from cluster.language.geo import is_position
from cluster.language.tree import has_position
from cluster.spark import distance, read
from cluster.spark.attributes import sent_number
from cluster.spark.filters import truth
from cluster.spark.places import position
from tests.support.output.rows import append, make_row
from tests.support.rules.cases import Case, Reading, check

PAIRS = [
    *((60.17, 24.94), (60.1701, 24.94), (60, 25), (-60.17, -155.06), (0, 179.999), (0.0, -180), (90, 3), (90, -77)),
    *((0, 0), (-0.0, 0.0), (91, 181), (60.17, 181), (None, 24.94), ("60.17", "24.94"), (True, True)),
    *((5.3e-6, 1.07e-5), (-90, -180), (0.0011, 0)),
]


def test_positions_and_distances_are_those_of_a_rule(spark, tmp_path):
    readings = [dict(zip("abcd", (*one, *other), strict=True)) for one, other in product(PAIRS, PAIRS)]
    append(tmp_path, 0, [make_row(place, one) for place, one in enumerate(readings)])
    a, b, c, d = map(sent_number, "abcd")  # `number` would also convert text, which a rule does not
    log = read(spark, str(tmp_path), native=True)
    columns = *position("a", "b"), distance(a, b, c, d), distance(0, 0, c, d), truth(has_position("a", "b"), log)
    rows = sorted(log.select("offset", *columns).collect())
    given = [(one["a"], one["b"]) for one in readings]
    assert [row[1:3] for row in rows] == [pair if is_position(*pair) else (None, None) for pair in given]
    assert [row[5] for row in rows] == [is_position(*pair) for pair in given]
    for column, call in ((3, "distance(a, b, c, d)"), (4, "distance(0, 0, c, d)")):
        events = [
            Reading(0, one | {"n": row[0], "spark": row[column]}) for one, row in zip(readings, rows, strict=True)
        ]
        known = "; ".join(str(row[0]) for row in rows if row[column] is not None)
        assert known
        # Near the antipode, the last bit of the haversine is worth 20 cm.
        for rule in (f"{call} >= 0", f"abs({call} - spark) <= spark / 50000000"):
            check(Case(call, f"only {rule}", events, known, fields="n"), "plain")
