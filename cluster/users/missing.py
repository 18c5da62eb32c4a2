"""Treats a user who has vanished from the users file as disabled for a day, so that a slip deletes nothing.

The reader of the file remembers whom it has listed. From that and the file, `follow` derives the users in force:

    the user is                                 in force                    its queues and conditions
    -----------------------------------------   -------------------------   ------------------------------
    missing for less than a day                 disabled                    are kept
    back with its id, or one of its logins      as in the file              are its own again
    back without an id, and with other logins   with an id that is made up  are deleted, as for any new id
    missing for longer, or forgotten            absent                      are deleted

`kittiwake user remove` makes the reader forget a user. The entry in force of a missing user has the end of its day, and
any ban, in attributes, which is how stored clusters have them.
"""

from collections.abc import Mapping
from hashlib import sha256

import msgspec
from msgspec.structs import replace

from cluster.helpers.timestamps import iso_text
from cluster.users.document import BAN, GUESTS, User, UsersDocument
from cluster.users.template import AttributeValue

KEPT_MS = 86_400_000
ALL_GUESTS = "the users who are not listed"
_KEPT_UNTIL, _BANNED = "kept_until_ms", "banned"


class Listed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What is remembered of an entry of the users file."""

    id: str
    logins: tuple[str, ...]
    """The digests of its secrets and its certificate's name."""
    missing_ms: int | None = None  # since when, in Unix milliseconds
    given_id: str = ""  # the id that was made up for it


Memory = Mapping[str, Listed]


def follow(memory: Memory, document: UsersDocument, now_ms: int) -> tuple[dict[str, Listed], UsersDocument]:
    """Return the memory after reading a users file, and the users in force."""
    after, users = {}, dict(document.users)
    banned = {name for name, user in users.items() if user == BAN}  # such an entry brings nobody back
    for name, user in document.users.items():
        if name in banned:
            continue
        former, logins = memory.get(name), _logins(user)
        given_id = "" if former is None or user.id else former.given_id
        if former is not None and former.missing_ms is not None and not user.id and not {*logins} & {*former.logins}:
            given_id = _digest(f"{former.missing_ms} {logins}")
        if given_id:
            users[name] = replace(user, id=given_id)
        if users[name].identity:  # any other entry only restricts a guest, whose state does not depend on it
            after[name] = Listed(user.id, logins, None, given_id)
    if document.has_guests:
        after[GUESTS] = Listed("", ())
    for name in sorted(memory.keys() - (users.keys() - banned) - after.keys()):
        former = memory[name]
        since_ms = now_ms if former.missing_ms is None else former.missing_ms
        if now_ms < since_ms + KEPT_MS:
            after[name] = replace(former, missing_ms=since_ms)
            ban = {_BANNED: 1} if name in banned else {}
            attributes: dict[str, AttributeValue] = {_KEPT_UNTIL: since_ms + KEPT_MS, **ban}
            users[name] = replace(BAN, id=former.id or former.given_id, attributes=attributes)
    return after, replace(document, users=users)


def record(
    memory: Memory, document: UsersDocument, now_ms: int, removed: str | None
) -> tuple[dict[str, Listed], UsersDocument, list[str]]:
    """Forget the user `removed`, and return the results of `follow` with the warnings about missing users."""
    before = {name: one for name, one in memory.items() if name != removed}
    after, in_force = follow(before, document, now_ms)
    return after, in_force, _warnings(before, after)


def kept_until(user: User | None) -> str | None:
    """Return when the data of a missing user are deleted, in ISO 8601, or None for any other entry in force."""
    if user is None or user.role or _KEPT_UNTIL not in user.attributes:
        return None
    return iso_text(1000 * int(user.attributes[_KEPT_UNTIL]), precision="seconds")


def is_banned(user: User | None) -> bool:
    """Return whether the users file bans the name of this entry in force."""
    return user is not None and not user.role and (user == BAN or _BANNED in user.attributes)


def missing_users(in_force: UsersDocument) -> dict[str, str]:
    """Return `kept_until` for each missing user, with the names as an operator sees them."""
    found = ((name, kept_until(user)) for name, user in in_force.users.items())
    return {ALL_GUESTS if name == GUESTS else name: until for name, until in found if until}


def missing_in(memory: Memory) -> list[str]:
    return [name for name, one in memory.items() if one.missing_ms is not None]


def next_end_ms(memory: Memory, now_ms: int) -> float:
    """Return when the users in force change by themselves, in Unix milliseconds."""
    ends_ms = (one.missing_ms + KEPT_MS for one in memory.values() if one.missing_ms is not None)
    return min((one for one in ends_ms if one > now_ms), default=float("inf"))


def _warnings(before: Memory, after: Memory) -> list[str]:
    """Return a warning if users have gone missing, and one if the day of others has ended."""
    were, are = missing_in(before), missing_in(after)
    news = {
        "missing, so without access; queues and conditions are kept for a day, or until `kittiwake user remove`": (
            {*are} - {*were}
        ),
        "missing for a day, so queues and conditions are deleted": {*were} - after.keys(),
    }
    return [f"{named(sorted(names))}: {text}" for text, names in news.items() if names]


def named(names: list[str]) -> str:
    """List the first few of these missing users."""
    return ", ".join(ALL_GUESTS if one in (GUESTS, ALL_GUESTS) else repr(one) for one in names[:5]) + (
        f" and {len(names) - 5:,} more" if len(names) > 5 else ""
    )


def _logins(user: User) -> tuple[str, ...]:
    secrets = (text.partition(" ")[0] for text in user.secrets)  # without the expiry
    return tuple(map(_digest, filter(None, (*secrets, user.certificate, "anonymous" * bool(user.anonymous)))))


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:16]
