"""Encode the origin of a publication that a link has forwarded from another cluster.

A link adds the `origin.*` attributes once, in the cluster where the publication was made. Links do not forward a
publication that has `origin.cluster`, which keeps publications from looping.

Only `origin.cluster` is reserved. Applications may use the other names for their own purposes, such as `origin.time`
for a departure time. A link leaves such a value unchanged, or renames it if it could be taken for the identity of the
original publication, which receivers must be able to trust.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

ORIGIN_CLUSTER: Final = "origin.cluster"


class Origin(NamedTuple):
    """A forwarded publication's identity in the cluster where it was published. Unknown values are None."""

    cluster: str
    """The cluster's id, such as `madrid-3f9a61c2`."""
    publisher: str | None = None
    """The client id of the original publisher."""
    instance: int | None = None
    """The number that distinguishes restarts of the original publisher."""
    sequence: int | None = None
    """The sequence number that the original publisher gave."""
    time: float | None = None
    """When the first cluster accepted the publication, in Unix seconds."""


_TYPES: Final = (str, str, int, int, float)
_IDENTITY: Final = {"publisher": str, "instance": int, "sequence": int}
ORIGIN_NAMES: Final = tuple(f"origin.{field}" for field in Origin._fields)


def link_id(cluster: str) -> str:
    """Return the client id with which a cluster's link logs in at another cluster, which prefixes the user name."""
    return f"/link/{cluster}"


def origin_attributes(origin: Origin) -> dict[str, Any]:
    """Encode an origin as attributes."""
    return {name: value for name, value in zip(ORIGIN_NAMES, origin, strict=True) if value is not None}


def write_origin(attributes: dict[str, Any], origin: Origin) -> None:
    """Add an origin to a publication. An own value that could be taken for its identity moves to `origin.own.*`."""
    for field, kind in _IDENTITY.items():
        if type(attributes.get(name := f"origin.{field}")) is kind:
            attributes[f"origin.own.{field}"] = attributes.pop(name)
    for name, value in origin_attributes(origin).items():
        attributes.setdefault(name, value)
    attributes[ORIGIN_CLUSTER] = origin.cluster


def origin_of(attributes: Mapping[str, Any]) -> Origin | None:
    """Decode a publication's origin, or return None if the publication was not forwarded."""
    values: list[Any] = [attributes.get(name) for name in ORIGIN_NAMES]
    values = [value if type(value) is kind else None for value, kind in zip(values, _TYPES, strict=True)]
    return None if values[0] is None else Origin(*values)
