"""Prometheus service discovery: a JSON document that lists the metrics endpoints of the cluster's processes.

The coordinator serves it over HTTP (`http_sd_configs`) and atomically rewrites it in the data directory
(`file_sd_configs`). A slice's `instance` label is its layer and slot, not its address, so a replacement process
continues the same time series.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec

from actors.broker.process.beat import until_next
from cluster.helpers.files import replace_file
from cluster.messages import COORDINATOR_PEER, Peer

FILE_NAME = "metrics-targets.json"
POLL_S = 1.0

log = logging.getLogger("kittiwake")


def targets_document(cluster: str, endpoints: Mapping[Peer, str]) -> bytes:
    """Return the discovery document: one target per process, with `cluster` and `instance` labels."""
    groups = [
        {"targets": [address], "labels": {"cluster": cluster, "instance": instance_of(peer)}}
        for peer, address in sorted(endpoints.items())
    ]
    return msgspec.json.format(msgspec.json.encode(groups), indent=1) + b"\n"


def instance_of(peer: Peer) -> str:
    return peer.layer if peer == COORDINATOR_PEER else f"{peer.layer}-{peer.slot}"


class TargetsFile:
    """Keeps the discovery file up to date. `document` returns its content, or None to leave it unchanged."""

    def __init__(self, directory: Path, document: Callable[[], bytes | None]) -> None:
        self._path = directory / FILE_NAME
        self._document = document
        self._written: bytes | None = None
        self._troubled = False
        self._loop = asyncio.get_running_loop()
        self._poll()

    def _poll(self) -> None:
        self._try()
        self._next = self._loop.call_later(until_next(POLL_S), self._poll)

    def close(self) -> None:
        """Stop updating the file, and write an empty target list because the cluster is stopping."""
        self._next.cancel()
        self._document = lambda: b"[]\n"
        self._try()

    def _try(self) -> None:
        """Write the document if it has changed. A failure is logged once and retried at the next poll."""
        document = self._document()
        if document is None or document == self._written:
            return
        try:
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            replace_file(self._path, document, mode=0o666, durable=False)  # each coordinator writes it again
            self._written = document
        except OSError as error:
            if not self._troubled:
                log.warning("metrics: %s cannot be written: %s", self._path, error.strerror)
        self._troubled = self._written != document
