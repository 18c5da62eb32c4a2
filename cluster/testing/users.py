"""Loads the users of a local cluster from a users file or from equivalent dicts."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import yaml

from cluster.users.document import UsersDocument, users_from

type LocalUsers = str | Path | Mapping[str, Any]
"""The path of a users file, or its contents as nested dicts."""


def local_users(users: LocalUsers) -> UsersDocument:
    """Load the users for a test cluster.

    Each user gets a certificate name, so that a test can log in without a password. The file's permissions are not
    checked, because test users have no real secrets.

    Raises:
        ConfigError: The users document is invalid.
    """
    if isinstance(users, Mapping):
        named = {name: {"certificate": _certificate(name), **user} for name, user in users.get("users", {}).items()}
        text = yaml.safe_dump({**users, "users": named}, sort_keys=False)
        return users_from(text.encode(), "users", Path())
    path = Path(users)
    document = users_from(path.read_bytes(), str(path), path.parent)
    certified = {
        name: user if user.certificate else msgspec.structs.replace(user, certificate=_certificate(name))
        for name, user in document.users.items()
    }
    return msgspec.structs.replace(document, users=certified)


def _certificate(name: str) -> str:
    return f"{name} in a local cluster"
