"""Warnings about the logins in a users file that are easy to abuse: anonymous users and weak passwords."""

from collections.abc import Collection
from typing import Final

from cluster.users.document import UsersDocument
from cluster.users.secrets import parse_secret

NAMES_SHOWN: Final = 5


def login_warnings(document: UsersDocument, listeners: Collection[str]) -> list[str]:
    """Return one line for each anonymous user, for each kind of weak password, and for unknown listener names."""
    warnings: list[str] = []
    short: list[str] = []
    imported: list[str] = []
    for name, user in document.users.items():
        if user.disabled:
            continue
        if user.anonymous:
            who = "without a known user name" if user.anonymous == "any-name" else "without a login"
            where = f"the listeners {', '.join(user.listeners)}" if user.listeners else "every listener"
            warnings.append(f"anonymous access: clients {who} are the user {name} (role {user.role}) on {where}")
        secrets = [parse_secret(text) for text in user.secrets]
        if any(secret.is_weak for secret in secrets):
            short.append(name)
        elif any(secret.iterations is not None for secret in secrets):
            imported.append(name)
    if short:
        warnings.append(f"weak passwords: {_listed(short)}")
    if imported:
        warnings.append(
            f"passwords of unknown strength, with Mosquitto's hashes: {_listed(imported)}; "
            "`kittiwake user rotate NAME` replaces one"
        )
    named = {name for user in document.users.values() for name in user.listeners}
    named.update(document.certificates.listeners if document.certificates else ())
    if unknown := sorted(named.difference(listeners)):
        warnings.append(f"`listeners` has names that the configuration does not define: {_listed(unknown)}")
    return warnings


def _listed(names: list[str]) -> str:
    more = len(names) - NAMES_SHOWN
    return ", ".join(names[:NAMES_SHOWN]) + (f" and {more} more" if more > 0 else "")
