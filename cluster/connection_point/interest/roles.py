"""Validates an announcement, and applies the user's role to it, as the broker will to the source's readings."""

from cluster.errors import FilterError, NotPermittedError, RefusedError
from cluster.interest.announcement import CONJUNCTIONS_MAX, Announcement, without
from cluster.interest.cards import DETAILS_BYTES
from cluster.language import FilterLimits, encode_normal, parse
from cluster.language.inputs import without_terms
from cluster.users.permission import Permission
from cluster.wire.frames import LEASE_MS_MAX, Advertise

ANNOUNCEMENT_BYTES = 4096
"""The maximum size of an announcement's filter, and of its optional names together."""
_LIMITS = FilterLimits(predicates=128, conjunctions=CONJUNCTIONS_MAX, normal_bytes=4 * ANNOUNCEMENT_BYTES)


def check_sizes(frame: Advertise) -> None:
    """Raise RefusedError if a part of an announcement is too large, or its lease is out of range."""
    longest = max(len(frame.filter.encode()), len(" ".join(frame.optional)))
    if longest > ANNOUNCEMENT_BYTES or len(frame.card) > DETAILS_BYTES:
        reason = f"an announcement may have {ANNOUNCEMENT_BYTES} bytes, and its details {DETAILS_BYTES}"
        raise RefusedError(reason, code="too_large", limit=ANNOUNCEMENT_BYTES)
    if not 0 <= frame.lease_ms <= LEASE_MS_MAX:
        raise RefusedError(f"the lease is {frame.lease_ms} ms, it may be a day", code="lease", limit=LEASE_MS_MAX)


def permitted(frame: Advertise, permission: Permission) -> tuple[Announcement, bytes]:
    """Return the announcement of the readings that subscribers can get, and its `AnnouncedSource.basis`.

    Raises:
        FilterError: The filter is invalid.
        RefusedError: The user may publish none of the announced readings.
    """
    try:
        form = parse(frame.filter, _LIMITS).normal_form
    except FilterError as error:
        raise FilterError(f"the announcement: {error.reason}", position=error.position, limit=error.limit) from error
    plain = tuple(map(without_terms, form))  # it no longer names the elements of lists, so it cannot be closed
    announced = Announcement(plain, frame.optional, is_open=frame.others or plain != form).with_values(
        permission.set_values
    )
    allowed = announced.within(permission.publish_form)
    if allowed is None:
        reason = f"permission: this user may publish none of the announced readings, but {permission.publishes[:500]}"
        raise RefusedError(reason, code=NotPermittedError.code)
    if not frame.detail or permission.interest != "filter":
        return allowed, b""  # without a basis, the source learns only whether it is wanted
    return allowed, encode_normal(tuple(without(conjunction, announced.optional) for conjunction in announced.form))
