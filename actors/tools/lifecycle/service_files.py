"""Lists the files that the web, sink and pipeline processes read when they are restarted, and a private Ray's."""

import contextlib
import math
import os
import ssl
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import msgspec

from actors.broker.listener.certificate_files import load_authorities, read_certificate
from actors.broker.runtime.file_watch import NeededFiles, one_file
from actors.broker.startup import ray_folder
from actors.broker.startup.ray_needs import ray_needs
from actors.broker.storage.stored_users import WEB_SECRET
from actors.services.sinks.files import check_secrets, files_of
from actors.services.sinks.supervisor import reloaded_sinks
from cluster.config import Config, WebSettings
from cluster.config.sinks import Sink
from cluster.errors import KittiwakeError
from cluster.helpers.files import exists
from cluster.output.credentials import credentials_in

STORE_POLL_S = 60.0
"""How often a detached cluster's store is asked for reloaded sinks."""


class ServiceFiles:
    """Supplies the coordinator's `FileWatch`, on whose thread it runs."""

    def __init__(self) -> None:
        self._reloaded: dict[str, Sink] | None = None
        self._asked_s = -math.inf
        self._web_secret: str | None = None

    def needed(self, config: Config) -> Iterator[NeededFiles]:
        if folder := os.environ.get(ray_folder.VARIABLE):
            yield from ray_needs(Path(folder))
        if config.ray.address is not None and not config.is_detached:
            return  # the services run with `kittiwake up`, possibly on another machine
        if not config.is_detached or time.monotonic() - self._asked_s > STORE_POLL_S:
            with contextlib.suppress(KittiwakeError, OSError):  # the cluster is starting, or its store is unavailable
                self._reloaded, self._asked_s = reloaded_sinks(config), time.monotonic()
        for name, sink in (config.sinks if self._reloaded is None else self._reloaded).items():
            yield NeededFiles(f"sinks.{name}", files_of(sink), partial(check_secrets, name, sink))
            for target in msgspec.structs.astuple(sink) if sink.enabled else ():
                yield from _authorities(f"sinks.{name}: ca_file", getattr(target, "ca_file", None))
        if (pipeline := config.pipeline) is not None and pipeline.supervised:
            yield from one_file("pipeline.credentials_file", pipeline.credentials_file, credentials_in)
            yield from one_file("pipeline.postgres.url_file", pipeline.postgres.url_file if pipeline.postgres else None)
        yield from _authorities("web.ca", config.web.ca)  # the sinks verify the broker with it too
        if config.web.enabled:
            yield from self._of_web(config, config.web)

    def _of_web(self, config: Config, web: WebSettings) -> Iterator[NeededFiles]:
        if web.tls is not None:
            yield NeededFiles(
                "web.tls",
                [web.tls.certificate, web.tls.key],
                partial(read_certificate, web.tls, "web.tls"),
                web.tls.certificate,
            )
        if web.limits or web.outline:
            yield NeededFiles("web", [web.limits, web.outline], partial(_read_map, web))
        if config.store.url is None and exists(default := config.directory / WEB_SECRET):
            self._web_secret = str(default)  # a page that never had a secret does not need one
        yield from one_file("web.password_file", web.password_file or self._web_secret)


def _authorities(setting: str, path: str | None) -> list[NeededFiles]:
    return one_file(
        setting, path, lambda file: load_authorities(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), file, setting)
    )


def _read_map(settings: WebSettings) -> None:
    with contextlib.suppress(ModuleNotFoundError):  # an edge is installed without the web server
        from actors.services.web.about import About

        About(settings)
