"""Keeps a copy of the undelivered requests to erase devices with the cluster's state, in its data directory or store.

A starting cluster reads this copy, so it applies the requests in time even if the matched output is unreachable.
All calls block.
"""

import logging
from collections.abc import Mapping
from pathlib import Path

import msgspec

from actors.broker.storage.shared_store import open_store, read_document
from cluster.config import Config
from cluster.helpers.files import exists, replace_file
from cluster.messages.erasures import ErasureRequest

PENDING_ERASURES = "erasures.json"
"""The name of both the file and the store's document."""

log = logging.getLogger("kittiwake")


def write_pending_erasures(config: Config, requests: Mapping[str, ErasureRequest]) -> None:
    """Durably replace the copy with these requests, by name. Raises StoreError or OSError."""
    content = msgspec.json.encode(requests)
    if config.store.url is not None:
        with open_store(config) as store:
            store.documents.put(PENDING_ERASURES, content)
    elif exists(config.directory):  # without one, the cluster has no state to erase
        replace_file(config.directory / PENDING_ERASURES, content, keeps_owner=True)


def read_pending_erasures(config: Config) -> dict[str, ErasureRequest]:
    """Return the requests by name. A damaged copy is logged and counts as empty. Raises StoreError."""
    path = config.directory / PENDING_ERASURES
    try:
        content = path.read_bytes() if config.store.url is None else read_document(config, PENDING_ERASURES)
        return {} if content is None else msgspec.json.decode(content, type=dict[str, ErasureRequest])
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, msgspec.DecodeError) as error:
        log.warning("%s is unreadable, so erasures apply only once the matched output is read: %s", path.name, error)
        return {}


def import_pending_erasures(source: Path, config: Config) -> list[str]:
    """Copy the requests to the store, for `kittiwake store import`."""
    if exists(path := source / PENDING_ERASURES):
        with open_store(config) as store:
            store.documents.put(PENDING_ERASURES, path.read_bytes())
    return []
