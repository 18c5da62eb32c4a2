"""Names the parts of a divided condition, and decides which conditions can be divided.

A rule's keys hash into BUCKETS buckets (`cluster/rules/keys.py`). A *part* is a durable session that runs the rule for
some of them. Part 0 is the session with which the condition started. All parts publish as `condition/NAME`, each with
its own publisher instance. `connection_point/migration/divisions.py` has the protocol that creates a part.
A set of buckets is an integer with one bit for each.
"""

from functools import lru_cache
from typing import Final

from cluster.language.limits import WIDEST_LIMITS
from cluster.messages import Definition, Part
from cluster.rules.keys import ALL_BUCKETS
from cluster.rules.parser import parse_rule
from cluster.wire.results import PART_SEPARATOR, PUBLISHER_PREFIX

NUMBERS_APART: Final = 10**9
"""The distance between the result numbers of two consecutive parts.

Programs identify a result by its number and time. Keys often share a time, so the parts must not count alike.
"""


def part_id(name: str, number: int) -> str:
    """Return the client id of a part's durable session."""
    return f"{PUBLISHER_PREFIX}{name}{PART_SEPARATOR}{number}" if number else PUBLISHER_PREFIX + name


def part_of(client_id: str) -> tuple[str, int]:
    """Return the condition's name and the part's number in the client id of a condition's session."""
    name, _, number = client_id.removeprefix(PUBLISHER_PREFIX).partition(PART_SEPARATOR)
    return name, int(number or 0)


def parts_of(definition: Definition) -> tuple[Part, ...]:
    """Return a condition's parts. An undivided condition has one part, with all buckets."""
    return definition.parts or (Part(0, ALL_BUCKETS),)


def part_ids(definition: Definition) -> list[str]:
    """Return the client ids of all sessions that a running condition has."""
    return [part_id(definition.name, one.number) for one in parts_of(definition)]


def first_buckets(buckets: int, count: int) -> int:
    """Return the lowest `count` of these buckets."""
    rest = buckets
    for _ in range(count):
        rest &= rest - 1  # clears the lowest set bit
    return buckets ^ rest


def why_undivided(definition: Definition) -> str:
    """Return why a condition always runs on one core, or "" if it can be divided."""
    return "it is a shared rule" if definition.kind == "shared" else _why_undivided(definition.rule)


@lru_cache(maxsize=2048)
def _why_undivided(rule: str) -> str:
    query = parse_rule(rule, WIDEST_LIMITS)
    if query.per is None or not query.per.parts:
        return "it needs all keys"
    if query.waits_for_gateways:
        return "it waits for gateways"
    return "" if query.lifetime is None else "it has a lifetime"  # its one `ended` result must follow all others
