"""Keeps a reading from passing for the result of a condition.

Subscribers select alarms by the attribute `condition`, which any device can publish. An *imitation* is a reading whose
`condition` names a condition, or that has the fields of an alarm beside it. The second sign covers the conditions that
this cluster does not know, because they run on a gateway. The attribute of an imitation becomes `reading.condition`.
The reading is not refused, because a weather station may well report the condition `warm`.

Publications are checked where they enter. Retained and stored ones are checked again when they are read, because the
condition may have been defined since.
"""

import sys
from collections.abc import Callable, Container, Mapping
from typing import Any, Final

import msgspec

from cluster.language.holds import normal_matches
from cluster.language.normal import NormalForm
from cluster.users.names import INTERNAL_USER
from cluster.users.permission import Permission
from cluster.users.publishing_rights import MALFORMED
from cluster.wire.content import take_content
from cluster.wire.origin import ORIGIN_CLUSTER
from cluster.wire.pieces import once_if_large
from cluster.wire.reserved import GATEWAY_STAMPS
from cluster.wire.results import (
    ALARM_RESULTS,
    CLIENT_EVENTS,
    NAME_ATTRIBUTE,
    NOTE_ATTRIBUTE,
    PUBLISHER_PREFIX,
    SCOPE_ATTRIBUTE,
    SEVERITY_ATTRIBUTE,
    is_forwarded_result,
)
from cluster.wire.split import PART, is_split, readings_in, split_message

_MARKER: Final = NAME_ATTRIBUTE.encode()

_decode = msgspec.msgpack.Decoder(dict[str, Any]).decode
_encode = msgspec.msgpack.Encoder().encode


def may_imitate(publications: bytes, publisher: str = "") -> bool:
    """Return whether any of these concatenated publications can be an imitation, without decoding them."""
    return _MARKER in publications and not publisher.startswith(PUBLISHER_PREFIX)


_has_marker = once_if_large(may_imitate)


class Imitations:
    """Renames the attribute `condition` in the readings that imitate a result.

    Args:
        permission_of: Returns the current permission of a client id's user, or None if the user is unknown.
        string_bytes: The limit for the value of an attribute.
    """

    def __init__(self, permission_of: Callable[[str], Permission | None], string_bytes: int) -> None:
        self._permission_of = permission_of
        self._string_bytes = string_bytes
        self.conditions: Container[str] = ()
        """The names of the defined conditions."""

    def renamed(self, publication: bytes, publisher: str, permission: Permission | None) -> bytes:
        """Return an authorised publication, with its attribute renamed if it is an imitation."""
        if not may_imitate(publication, publisher):
            return publication
        try:
            reading = _decode(publication)
        except MALFORMED:
            return publication  # the matchers reject it
        return _encode(_renamed(reading)) if self._is_imitation(reading, publisher, permission) else publication

    def renamed_split(self, message: bytes, publisher: str, permission: Permission | None) -> bytes:
        """Return an authorised split message, with each imitation among its readings renamed."""
        if not may_imitate(message, publisher):
            return message
        attributes = _decode(message)
        readings = readings_in(attributes)
        checked = [_renamed(one) if self._is_imitation(one, publisher, permission) else one for one in readings]
        if checked == readings:
            return message
        content, topic, is_divided = take_content(attributes), attributes["topic"], PART in attributes
        assert content is not None, "a split message without a content"
        renamed = split_message(content, topic, checked, self._string_bytes, sys.maxsize, is_divided=is_divided)
        assert renamed is not None, "the size has no limit"
        return renamed

    def stored(self, publication: bytes, publisher: str, form: NormalForm) -> bytes:
        """Rename the imitations in a stored publication that matches a filter. Return no bytes if it then does not."""
        if publisher.startswith(PUBLISHER_PREFIX) or not _has_marker(publication):
            return publication
        rename = self.renamed_split if is_split(publication) else self.renamed
        renamed = rename(publication, publisher, self._permission_of(publisher))
        is_match = renamed is publication or any(normal_matches(form, one) for one in readings_in(_decode(renamed)))
        return renamed if is_match else b""

    def _is_imitation(self, reading: Mapping[str, Any], publisher: str, permission: Permission | None) -> bool:
        return self._looks_like_result(reading) and not _is_attested(reading, publisher, permission)

    def _looks_like_result(self, reading: Mapping[str, Any]) -> bool:
        if NAME_ATTRIBUTE not in reading:
            return False
        name = str(reading[NAME_ATTRIBUTE])
        if name == CLIENT_EVENTS or name in self.conditions:
            return True
        # `key` or another `what` is no sign: a pallet with `condition: damaged` is an ordinary reading.
        what = str(reading.get("what")).strip().lower()
        return what in ALARM_RESULTS or SEVERITY_ATTRIBUTE in reading or NOTE_ATTRIBUTE in reading


def _is_attested(reading: Mapping[str, Any], publisher: str, permission: Permission | None) -> bool:
    """Return whether a publication is the result of a condition that runs at another broker."""
    if SCOPE_ATTRIBUTE in reading and publisher.startswith(f"{INTERNAL_USER}/"):
        return True  # this edge has received the result from upstream
    if not GATEWAY_STAMPS.isdisjoint(reading):  # only a role with `carry` can publish them
        return is_forwarded_result(reading)
    if ORIGIN_CLUSTER in reading:  # a link does not forward the results of its own cluster
        return False
    # The clients of a cluster without users have every right, and the cluster's services publish for any device.
    return permission is not None and permission.carries and permission.user not in ("", INTERNAL_USER)


def _renamed(reading: Mapping[str, Any]) -> dict[str, Any]:
    free_name = NAME_ATTRIBUTE
    while free_name in reading:
        free_name = f"reading.{free_name}"
    return {free_name if name == NAME_ATTRIBUTE else name: value for name, value in reading.items()}
