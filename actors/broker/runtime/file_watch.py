"""Finds the files that would keep a replacement from starting, while the running process no longer needs them."""

import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from actors.broker.listener.certificate_files import TlsOptions, check_dates, read_certificate
from actors.broker.monitoring.exporter import read_token
from actors.broker.process.beat import until_next
from actors.broker.process.release import check_installed
from actors.broker.runtime.lane_sockets import lane_context
from actors.broker.storage.secret_files import read_secret_file, read_setting
from cluster.config import Config
from cluster.output.credentials import credentials_in

POLL_S = 2.0
HUNG_S = 10.0
DATES_S = 60  # how often an unchanged certificate is checked, because it can expire

log = logging.getLogger("kittiwake")


class NeededFiles(NamedTuple):
    setting: str
    paths: Sequence[str | None]
    read: Callable[[], object]
    """Reads the files as a starting process would, and raises if they are unusable."""
    certificate: str | None = None  # one of the paths, which must also be valid now

    def error(self) -> str:
        """Return why the files are unusable, beginning with the setting, or ""."""
        try:
            self.read()
            if self.certificate is not None:
                check_dates(self.certificate, self.setting)
        except Exception as error:  # a starting process would fail with any of them
            return str(error) if str(error).startswith(self.setting) else f"{self.setting}: {error}"
        return ""


def installation() -> NeededFiles:
    return NeededFiles("the installation", [sys.executable, *sys.path], check_installed)  # installers change a folder


def one_file(setting: str, path: str | None, read: Callable[[str], object] = read_setting) -> list[NeededFiles]:
    return [] if path is None else [NeededFiles(setting, [path], partial(read, path))]


def slice_files(config: Config, *, with_ports: bool = True) -> Iterator[NeededFiles]:
    """Yield the files that slices and coordinators read at their start, apart from their own data."""
    for key, port in config.ports.items() if with_ports else ():
        if (tls := port.tls) is not None:
            read = partial(read_certificate, tls, f"{key}.tls", TlsOptions.of(port))
            yield NeededFiles(
                f"{key}.tls", [tls.certificate, tls.key, tls.client_ca, tls.client_crl], read, tls.certificate
            )
    if (lanes := config.lanes.tls) is not None:
        paths = [lanes.ca, lanes.certificate, lanes.key]
        yield NeededFiles("lanes.tls", paths, partial(lane_context, lanes, server=True), lanes.certificate)
    if config.metrics.enabled:
        yield from one_file("metrics.token_file", config.metrics.token_file, lambda _: read_token(config.metrics))
    if config.store.url is not None:
        yield from one_file("store.password_file", config.store.password_file, read_secret_file)
    yield from one_file("output.credentials_file", config.output.credentials_file, credentials_in)
    yield installation()


def _stamp(path: str) -> object:
    try:
        found = os.stat(os.path.expanduser(path))
    except OSError as error:
        return path, error.errno
    return path, found.st_ino, found.st_size, found.st_ctime_ns  # the ctime also shows a new owner or mode


class FileWatch:
    """Reads the needed files whenever they change. It has a thread, because a mount can hang.

    Args:
        then: Called on that thread after each round.
    """

    def __init__(self, needed: Callable[[], Iterable[NeededFiles]], then: Callable[[], None] = lambda: None) -> None:
        self._needed, self._then = needed, then
        self._usable: dict[str, object] = {}  # by setting, the stamps with which its files were last usable
        self._errors: list[str] = []
        self._checking: tuple[str, float] | None = None  # the setting whose files are being read, and since when
        self._closed = threading.Event()
        threading.Thread(target=self._run, name="files", daemon=True).start()

    @property
    def errors(self) -> list[str]:
        if (checking := self._checking) and time.monotonic() - checking[1] > HUNG_S:
            return [*self._errors, f"{checking[0]}: reading hangs, and no other file is checked meanwhile"]
        return self._errors

    def close(self) -> None:
        self._closed.set()

    def _run(self) -> None:
        while not self._closed.wait(until_next(POLL_S)):
            try:
                self._errors = list(filter(None, map(self._error_of, self._needed())))
                self._checking = "the files for logins", time.monotonic()
                self._then()
            except Exception:
                log.exception("the configured files could not be checked")
            self._checking = None

    def _error_of(self, files: NeededFiles) -> str:
        self._checking = files.setting, time.monotonic()
        stamps = [_stamp(path) for path in files.paths if path is not None]
        if files.certificate is not None:
            stamps.append(time.time() // DATES_S)
        if self._usable.get(files.setting) != stamps:
            if error := files.error():
                return error
            self._usable[files.setting] = stamps
        return ""
