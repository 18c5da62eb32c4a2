"""The secret key that grants access to the console.

The key is kept in the store if the cluster has one, and otherwise in a file that only the cluster's owner can read.
"""

import secrets

from actors.broker.storage.database import StoreError
from actors.broker.storage.shared_store import cached_document, open_store
from cluster.config import Config
from cluster.helpers.files import replace_file

KEY_FILE = "console.key"


def new_key(config: Config) -> str:
    """Replace the console key with a new random one, and return it. Raises OSError or StoreError."""
    key = secrets.token_urlsafe(18)
    if config.store.url is not None:
        with open_store(config) as store:
            store.documents.put(KEY_FILE, key.encode())
        return key
    config.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(config.directory / KEY_FILE, f"{key}\n".encode())
    return key


def read_key(config: Config) -> str | None:
    try:
        if config.store.url is not None:
            return (cached_document(config, KEY_FILE) or b"").decode("ascii") or None
        return (config.directory / KEY_FILE).read_text(encoding="ascii").strip() or None
    except OSError, StoreError, UnicodeError:
        return None
