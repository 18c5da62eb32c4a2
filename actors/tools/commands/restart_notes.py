"""Predicts the effects of a start of this release, for `kittiwake config check`."""

import contextlib
import sqlite3
from collections.abc import Iterator

import msgspec

from actors.broker.runtime.authenticating import hashing_threads
from actors.broker.storage.database import StoreError
from actors.broker.storage.shared_store import read_document
from actors.broker.storage.start_check import opened_copy
from actors.broker.storage.store import store_path
from actors.broker.storage.stored_users import USERS, decode_users
from actors.broker.storage.upgrade import format_report
from cluster.config import Config
from cluster.coordinator.stored_state import decode_state
from cluster.helpers.quantities import duration_text, plural
from cluster.users.document import UsersDocument
from cluster.users.secrets import parse_secret

HASH_S = 1 / 3
"""The CPU time for verifying one chosen password."""


def restart_notes(config: Config, users: UsersDocument | None, *, reads_store: bool) -> Iterator[str]:
    """Yield notes and warnings. Unusable data give only a warning, because the file may be for another machine."""
    if config.store.url is not None and not reads_store:
        yield "note: --store shows whether a start raises the format of the store, and knows its conditions"
        return
    try:
        lines = format_report(config)
        yield from (f"note: {line}" for line in lines)
        if config.store.url is not None and lines:  # reading from an empty store would create its schema
            stored = decode_users(read_document(config, USERS))
            users = stored.parse()[0] if stored.revision else None
    except StoreError as error:
        yield f"warning: {error}"
    if users is not None:
        count = sum(any(parse_secret(one).is_slow for one in user.secrets) for user in users.users.values())
        if (login_s := count * HASH_S / hashing_threads()) >= 1:
            yield (
                f"note: after a start, {plural(count, 'user')} with chosen passwords need about "
                f"{duration_text(login_s)} to log in on this machine; generated secrets do not wait"
            )


def defined_conditions(config: Config, *, reads_store: bool = False) -> list[str]:
    """Return the stored conditions that do not come from the file, whether or not the cluster runs.

    Missing or unreadable data have none. That can only add a warning, so it is not an error.
    """
    with contextlib.suppress(OSError, sqlite3.Error, StoreError, msgspec.DecodeError, TypeError, UnicodeError):
        state = None
        if config.store.url is None:
            with opened_copy(store_path(config.directory)) as database:
                (state,) = database.execute("SELECT data FROM memory").fetchone() or (None,)
        elif reads_store and format_report(config):  # reading from an empty store would create its schema
            from actors.broker.storage.postgres_coordinator import STATE_DOCUMENT

            state = read_document(config, STATE_DOCUMENT)
        if state is not None:
            return [name for name, one in decode_state(state).conditions.items() if one.kind != "configured"]
    return []
