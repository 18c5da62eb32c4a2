"""The secret key that grants access to the console.

The key is kept in the store if the cluster has one, and otherwise in a file that only the cluster's owner can read. It
outlasts a restart, because an unattended console must resume.
"""

import secrets

from actors.broker.storage.shared_store import cached_document, open_store
from cluster.config import Config
from cluster.helpers.files import replace_file

KEY_FILE = "console.key"
KEY_BYTES = 18


def new_key(config: Config) -> str:
    """Replace the console key with a new random one, and return it. Raises OSError or StoreError."""
    key = secrets.token_urlsafe(KEY_BYTES)
    if config.store.url is not None:
        with open_store(config) as store:
            store.documents.put(KEY_FILE, key.encode())
        return key
    config.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(config.directory / KEY_FILE, f"{key}\n".encode(), keeps_owner=True)
    return key


def ensure_key(config: Config) -> str:
    """Return the console key, and create it if there is none. Raises OSError or StoreError."""
    if config.store.url is None:
        return read_key(config) or new_key(config)
    with open_store(config) as store:
        return store.documents.setdefault(KEY_FILE, secrets.token_urlsafe(KEY_BYTES).encode()).decode()


def read_key(config: Config) -> str | None:
    """Return the console key, or None if there is none. Raises StoreError if the store has never responded."""
    try:
        if config.store.url is not None:
            return (cached_document(config, KEY_FILE) or b"").decode("ascii") or None
        return (config.directory / KEY_FILE).read_text(encoding="ascii").strip() or None
    except OSError, UnicodeError:
        return None
