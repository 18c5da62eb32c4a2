"""Keeps the users file in the store, so that every machine and every coordinator sees the same users.

One document holds the text of the users file and the contents of the files that the text refers to. Each change raises
the document's revision, and is written by compare-and-set, so concurrent commands lose no changes.
"""

import functools
import hashlib
from collections.abc import Callable
from pathlib import Path

import msgspec

from actors.broker.process.logs import account
from actors.broker.storage.database import StoreError
from actors.broker.storage.listed_users import ListedUsers, in_force
from actors.broker.storage.shared_store import SharedStore, open_store, read_document
from actors.broker.storage.users_file import UsersReader, check_may_be_open
from cluster.config import Config
from cluster.errors import ConfigError
from cluster.helpers.files import exists
from cluster.helpers.text_files import read_text
from cluster.users.customers import customer_attributes, device_keys_for
from cluster.users.document import UsersDocument, users_from
from cluster.users.missing import Listed, Memory
from cluster.users.named_files import NamedFiles
from cluster.users.permission import EVERYTHING_ALLOWED

USERS = "users"
WEB_SECRET = "web.secret"
"""The secret of `web.user`: the name of both its file in the data directory and its document in the store."""
SOURCE = "the store's users.yaml"


class StoredUsers(msgspec.Struct, frozen=True):
    revision: int = 0
    """The number of changes so far. 0 means that the cluster has no users."""
    text: str = ""
    files: dict[str, str] = {}
    """The contents of the referenced files, as in `NamedFiles.last_good`."""
    applied: list[str] = []
    """The hashes of the local users files that were copied to the store."""
    listed: dict[str, Listed] = {}
    """Whom the text has listed so far (`cluster/users/missing.py`)."""
    by: str = ""
    """Who has made the last change. The coordinator may read it here before that command's request arrives."""

    def parse(self) -> tuple[UsersDocument, list[str]]:
        """Return the users, and a message for each referenced file that the store lacks. Raises ConfigError."""
        named = NamedFiles(dict(self.files), is_strict=False, reads_files=False)
        return users_from(self.text.encode(), SOURCE, Path(), named), named.damage

    def with_file(self, path: Path, text: str) -> tuple[StoredUsers, list[str]]:
        """Return these users replaced by `text`, which was read from `path`, and the warnings about referenced files.

        A referenced file that is missing or damaged keeps its stored content. Raises ConfigError.
        """
        named = NamedFiles(UsersReader(path).saved_files() | self.files)
        users_from(text.encode(), str(path), path.parent, named)
        applied = list(dict.fromkeys([*self.applied, _hash(path)]))
        return StoredUsers(self.revision, text, named.last_good, applied), named.damage


def decode_users(content: bytes | None) -> StoredUsers:
    try:
        return StoredUsers() if content is None else msgspec.json.decode(content, type=StoredUsers)
    except msgspec.DecodeError as error:
        raise StoreError(f"{SOURCE} is corrupt: {error}") from error


def change_users(store: SharedStore, change: Callable[[StoredUsers], StoredUsers]) -> StoredUsers:
    """Apply `change` to the stored users, and return the result. `change` runs again after a concurrent change."""
    while True:
        content = store.documents.get(USERS)
        before = decode_users(content)
        after = msgspec.structs.replace(change(before), by=before.by)
        if after == before:
            return before
        after = msgspec.structs.replace(after, revision=before.revision + 1, by=account())
        if store.replace(USERS, content, msgspec.json.encode(after)):
            return after


def adopt_local_users(store: SharedStore, config: Config, say: Callable[[str], None]) -> StoredUsers:
    """Copy this machine's users file and web secret to a store that has none, and return the stored users.

    `say` receives a message if the users file was copied, or if it has changes that are not in the store.
    """
    path, is_copied = config.users_file, False

    def adopt(stored: StoredUsers) -> StoredUsers:
        nonlocal is_copied
        is_copied = not stored.revision and exists(path)
        if not is_copied:
            return stored
        UsersReader(path).read(is_strict=True)  # also checks the file's permissions
        copied = stored.with_file(path, read_text(path))[0]
        return msgspec.structs.replace(copied, listed=dict(ListedUsers(config).read()))

    stored = change_users(store, adopt)
    if is_copied:
        say(f"{path} was copied to the store; from now on, edit it with `kittiwake user export` and `user apply`")
    for line in _unapplied(config, stored):
        say(line)
    secret = config.directory / WEB_SECRET
    if exists(secret) and (content := read_text(secret).strip().encode()):
        store.documents.setdefault(WEB_SECRET, content)
    return stored


def _unapplied(config: Config, stored: StoredUsers) -> list[str]:
    """Return a warning if this machine has a users file that was never copied to the store."""
    path = config.users_file
    if not exists(path) or _hash(path) in stored.applied:
        return []
    return [
        f"{path} is NOT in effect, because the users are in the store: delete the file, or replace the stored users "
        f"with `kittiwake user apply --force {path}`"
    ]


def local_users_warning(config: Config) -> list[str]:
    """Return a warning if this machine's users file is not in the store, or no lines if the store is unreadable."""
    if config.store.url is None or not exists(config.users_file):
        return []
    try:
        return _unapplied(config, decode_users(read_document(config, USERS)))
    except StoreError, OSError:
        return []


def check_stored_users(store: SharedStore, config: Config, say: Callable[[str], None]) -> None:
    """Prepare the users for a cluster's start. Raises ConfigError if they are invalid, or required but missing."""
    stored = adopt_local_users(store, config, say)
    if stored.revision:
        stored.parse()
    else:
        check_may_be_open(config)


def import_users(source: Path, config: Config) -> list[str]:
    """Copy the users and the web secret to an empty store, for `kittiwake store import`, and describe the result.

    The files are read from their configured places, not from `source`, because the users file has relative paths.
    """
    del source
    with open_store(config) as store:
        adopt_local_users(store, config, lambda _: None)
        stored = decode_users(store.documents.get(USERS))
    if not exists(config.users_file):
        return []
    document = UsersReader(config.users_file).read()
    if stored.parse()[0] != document:
        raise StoreError(f"{SOURCE} differs from {config.users_file}")
    return [f"{len(document.users):,} user{'' if len(document.users) == 1 else 's'}"]


class StoredUsersReader:
    """Reads the users from the store, with the interface of `UsersReader`. All members may raise StoreError."""

    name = SOURCE

    def __init__(self, config: Config, fetch: Callable[[Config, str], bytes | None] = read_document) -> None:
        self._fetch = functools.partial(fetch, config, USERS)
        self._content: bytes | None = None
        self.listed: dict[str, Listed] = {}
        self.damage: list[str] = []

    @property
    def exists(self) -> bool:
        return self._fetch() is not None

    @property
    def has_changed(self) -> bool:
        return self._fetch() != self._content

    def text(self) -> str:
        stored = decode_users(self._fetch())
        self.listed = stored.listed
        return stored.text

    def read(self) -> UsersDocument:
        self._content = self._fetch()
        if self._content is None:
            raise ConfigError("the store has no users")
        stored = decode_users(self._content)
        (document, self.damage), self.listed = stored.parse(), stored.listed
        return document


def users_in_force(config: Config, reader: UsersReader | StoredUsersReader) -> UsersDocument:
    """Read the users as the cluster has them, which includes those who have been missing for less than a day."""
    document = reader.read()
    return in_force(listed_by(config, reader), document)


def stored_device_keys(config: Config) -> tuple[str, ...]:
    """Return the attributes that name a device for an operator, under the cluster's roles. Raises KittiwakeError."""
    reader = users_reader(config)
    roles = reader.read().roles.values() if reader.exists else ()
    return device_keys_for(config, customer_attributes(roles), EVERYTHING_ALLOWED)


def listed_by(config: Config, reader: UsersReader | StoredUsersReader) -> Memory:
    """Return whom the users file has listed, up to the version that `reader` has read last."""
    return reader.listed if isinstance(reader, StoredUsersReader) else ListedUsers(config).read()


def users_reader(
    config: Config, fetch: Callable[[Config, str], bytes | None] = read_document
) -> UsersReader | StoredUsersReader:
    """Return a reader of the cluster's users: from the store if there is one, otherwise from the users file."""
    return UsersReader(config.users_file) if config.store.url is None else StoredUsersReader(config, fetch)


def _hash(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()
