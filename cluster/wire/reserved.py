"""The attribute names that only the cluster, or a client that forwards publications, may write.

`Permission.published` enforces them for every role and protocol. A publication with such a name is refused, except for
the names in REMOVED: a gateway adds those whatever its role, and its readings must still arrive.
"""

from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from cluster.errors import FilterNotPermittedError
from cluster.wire.origin import ORIGIN_CLUSTER
from cluster.wire.results import SCOPE_ATTRIBUTE, SHARED_ATTRIBUTE

RECORD_ATTRIBUTES: Final = frozenset({"ngsi.subscription", "ngsi.writer"})
"""The attributes of the publications in which the NGSI server keeps its own state. Only that server receives them."""
NGSI_USER: Final = "ngsi.user"
"""The user whose share of the retained messages an entity or a subscription takes."""
CHANGE_ATTRIBUTES: Final = frozenset({"ngsi.change", "ngsi.notify", NGSI_USER})
"""The NGSI server's own attributes in an entity's publication. Other subscribers receive the entity without them."""
GATEWAY_STAMPS: Final = frozenset({"edge.time", "edge.time_error", "edge.publisher"})
SUMMARY: Final = "edge.summary"
"""The partial aggregates in a gateway's summary (`cluster/rules/summary.py`). In a reading, it is an ordinary name."""

INTERNAL: Final = RECORD_ATTRIBUTES | CHANGE_ATTRIBUTES | {SCOPE_ATTRIBUTE, SHARED_ATTRIBUTE}
"""The names that no role may publish."""
CARRIED: Final = GATEWAY_STAMPS | {ORIGIN_CLUSTER}
"""The names that only a role with `carry` may publish."""
RESERVED: Final = INTERNAL | CARRIED
REMOVED: Final = GATEWAY_STAMPS | CHANGE_ATTRIBUTES


@lru_cache(maxsize=64)
def markers_of(names: frozenset[str]) -> tuple[str, ...]:
    """Return a few ASCII strings, of which an encoded publication with one of these names contains at least one."""
    return tuple(sorted({"".join(name.partition(".")[:2]) for name in names}))


def check_tested(names: Iterable[str]) -> None:
    """Raise FilterError if a restricted user's filter tests an entity's internal attributes.

    The matchers still see those attributes, so such a filter could probe values that the user may not read.
    """
    if internal := CHANGE_ATTRIBUTES.intersection(names):
        raise FilterNotPermittedError(f"permission: {min(internal)} is internal to the NGSI server")
