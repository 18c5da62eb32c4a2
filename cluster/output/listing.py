"""Follows the manifests of a log on object storage, where every request has a price.

One recursive listing shows the log's IDs and the manifests of all slots. A manifest is downloaded only if the listing
shows that it has changed, so polling a log without new rows takes one request, however many readers share the listing.
"""

import math
import threading
import time

from cluster.output.manifest import FOLDER
from cluster.output.remote_disk import FileVersion, RemoteDisk


class SharedListing:
    """The log's own folder as of the last listing (a `ReadableDisk`). Several threads may use it."""

    def __init__(self, disk: RemoteDisk) -> None:
        self.disk = disk
        self._mutex = threading.RLock()
        self._versions: dict[str, FileVersion] = {}
        self._contents: dict[str, bytes] = {}
        self._listed_s = -math.inf
        self._error: OSError | None = None

    def update(self, max_age_s: float = 0.0) -> None:
        """List the folder, unless the last attempt is younger than `max_age_s`. Raises that attempt's OSError."""
        with self._mutex:
            if time.monotonic() - self._listed_s >= max_age_s:
                try:
                    versions, self._error = self.disk.versions(FOLDER), None
                except OSError as error:
                    versions, self._error = self._versions, error
                unchanged = dict(versions.items() & self._versions.items())
                self._contents = {path: data for path, data in self._contents.items() if path in unchanged}
                self._versions, self._listed_s = versions, time.monotonic()
            if self._error is not None:
                raise self._error.with_traceback(None)

    def names(self, folder: str) -> list[str]:
        inside = f"{folder}/"
        return sorted({path[len(inside) :].partition("/")[0] for path in self._versions if path.startswith(inside)})

    def read(self, path: str) -> bytes:
        with self._mutex:
            if path not in self._contents:
                try:
                    self._contents[path] = self.disk.read(path)
                except FileNotFoundError:
                    self.update()  # so that the caller's next attempt finds the newer manifest
                    raise
            return self._contents[path]
