"""Serves one process's metrics to Prometheus over HTTP. The values are read on demand, at each scrape.

Each process has its own endpoint. A per-node endpoint would be one more component to discover and to fail, and Ray's
metrics agent serves incomplete values that are ten seconds old.

The values are read on the event loop between two turns, so they are consistent. They are formatted on the server's
thread, so the state machine does not wait for that.

    /metrics   in the format that the scraper requests
    /targets   coordinator only: all endpoints, for Prometheus's HTTP service discovery
"""

import asyncio
import concurrent.futures
import contextlib
import hmac
import logging
import selectors
import socket
import stat
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from itertools import groupby
from math import inf
from pathlib import Path
from socketserver import TCPServer, ThreadingMixIn
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from prometheus_client import CollectorRegistry, make_wsgi_app
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.registry import Collector

from cluster.config import Metrics
from cluster.errors import ConfigError
from cluster.helpers.loopback import EVERYWHERE
from cluster.helpers.text_files import read_text
from cluster.metrics.catalogue import Kind
from cluster.metrics.series import Series

TOKEN_BYTES = 16
ANSWER_S = 5.0
"""Timeout for reading the values on the event loop, and for receiving a scraper's request."""
AT_ONCE = 4
"""Maximum concurrent scrapes. Further requests get status 503."""
_UNAVAILABLE = "503 Service Unavailable"
_FAMILIES: dict[Kind, Any] = {
    Kind.COUNTER: CounterMetricFamily,
    Kind.GAUGE: GaugeMetricFamily,
    Kind.HISTOGRAM: HistogramMetricFamily,
}


log = logging.getLogger("kittiwake")


def read_token(settings: Metrics) -> bytes | None:
    """Return the bearer token that scrapers must send, or None if none is configured. Raises ConfigError."""
    if settings.token_file is None:
        return None
    path = Path(settings.token_file).expanduser()
    try:
        mode = path.stat().st_mode
        token = read_text(path).strip().encode()
    except OSError as error:
        raise ConfigError(f"metrics.token_file: {path}: {error.strerror}") from error
    if mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise ConfigError(f"metrics.token_file: {path} can be read by others, its mode should be 0600")
    if len(token) < TOKEN_BYTES:
        raise ConfigError(f"metrics.token_file: {path}: {len(token)} bytes, a token has {TOKEN_BYTES} at least")
    return token


class Exporter(Collector):
    """An HTTP server for metrics. Both callbacks run on the event loop that creates the exporter.

    Args:
        series: Returns the current metrics.
        host: The host to advertise if `settings.host` is a wildcard address.
        port: The port to listen on. If it is 0 or in use, any free port is used.
        targets: Returns the JSON document for /targets, or None while it is unknown, so that scrapers keep their
            previous list. Without this callback there is no such route.
        is_replacement: Start even if the token file is unusable, and refuse all scrapes until it is repaired.

    Raises:
        ConfigError: The token file is unusable.
        OSError: The address cannot be bound.
    """

    def __init__(
        self,
        settings: Metrics,
        series: Callable[[], Iterable[Series]],
        *,
        host: str,
        port: int = 0,
        targets: Callable[[], bytes | None] | None = None,
        is_replacement: bool = False,
    ) -> None:
        self._token = cache(partial(read_token, settings))  # an error is not cached
        with contextlib.suppress(ConfigError) if is_replacement else contextlib.nullcontext():
            self._token()
        self._loop = asyncio.get_running_loop()
        self._series = series
        self._targets = targets
        self._places = threading.BoundedSemaphore(AT_ONCE)  # one for each concurrent scrape
        registry = CollectorRegistry(auto_describe=False)
        registry.register(self)
        self._metrics_app = make_wsgi_app(registry)
        try:
            self._server = _Server((settings.host, port), _Handler)
        except OSError as error:
            if not port:
                raise
            log.warning("metrics: %s:%d: %s; using a free port instead", settings.host, port, error.strerror)
            self._server = _Server((settings.host, 0), _Handler)
        self._server.set_app(self._app)
        named = host if settings.host in EVERYWHERE else settings.host
        bound = self._server.server_address[1]
        self.address = f"[{named}]:{bound}" if ":" in named else f"{named}:{bound}"  # `join_address` would load the SDK
        """The advertised `host:port`."""
        self._open, closing = socket.socketpair()  # closing `_open` wakes the server's thread, which then ends
        self._thread = threading.Thread(target=self._serve, args=(closing,), name="metrics", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the server in the background."""
        self._open.close()

    # On the server's threads ---------------------------------------------------------------------------------------

    def _serve(self, closing: socket.socket) -> None:
        """Accept requests until `closing` becomes readable. `serve_forever` would wake up regularly to poll a flag."""
        with self._server, closing, selectors.PollSelector() as selector:
            selector.register(self._server, selectors.EVENT_READ)
            selector.register(closing, selectors.EVENT_READ)
            while all(key.fileobj is not closing for key, _ in selector.select()):
                self._server.handle_request()

    def _app(self, environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        if not self._admits(environ.get("HTTP_AUTHORIZATION", "")):
            return _respond(
                start_response, "401 Unauthorized", b"a bearer token is needed\n", ("WWW-Authenticate", "Bearer")
            )
        if environ["REQUEST_METHOD"] != "GET":
            return _respond(start_response, "405 Method Not Allowed", b"only GET is allowed\n", ("Allow", "GET"))
        if not self._places.acquire(blocking=False):
            return _respond(start_response, _UNAVAILABLE, b"too many concurrent scrapes\n", ("Retry-After", "1"))
        try:
            match environ["PATH_INFO"]:
                case "/metrics":
                    page: Iterable[bytes] = self._metrics_app(environ, start_response)
                    return page
                case "/targets" if self._targets is not None:
                    document = self._on_loop(self._targets)
                    if document is None:
                        return _respond(start_response, _UNAVAILABLE, b"not known yet\n", ("Retry-After", "1"))
                    return _respond(start_response, "200 OK", document, content="application/json")
                case _:
                    pages = "/metrics" if self._targets is None else "/metrics and /targets"
                    return _respond(start_response, "404 Not Found", f"there is {pages}\n".encode())
        except (concurrent.futures.TimeoutError, RuntimeError) as error:
            log.debug("metrics: no answer: %s", error)
            return _respond(start_response, _UNAVAILABLE, b"the event loop is not responding\n")
        finally:
            self._places.release()

    def _admits(self, authorization: str) -> bool:
        try:
            expected = self._token()
        except ConfigError:
            return False
        if expected is None:
            return True
        scheme, _, presented = authorization.partition(" ")
        return hmac.compare_digest(presented.strip().encode(), expected) and scheme.lower() == "bearer"

    def collect(self) -> Iterator[Family]:
        """Yield the metrics for the Prometheus registry. The series of one metric are consecutive."""
        for metric, all_series in groupby(self._on_loop(lambda: list(self._series())), lambda one: one.metric):
            family = _FAMILIES[metric.kind](metric.name, metric.help, labels=metric.labels)
            for series in all_series:
                if series.buckets:
                    buckets = [("+Inf" if bound == inf else repr(bound), count) for bound, count in series.buckets]
                    family.add_metric(series.labels, buckets, series.value)
                else:
                    family.add_metric(series.labels, series.value)
            yield family

    def _on_loop[Answer](self, function: Callable[[], Answer]) -> Answer:
        answer: concurrent.futures.Future[Answer] = concurrent.futures.Future()

        def run() -> None:
            try:
                answer.set_result(function())
            except Exception as error:
                answer.set_exception(error)

        self._loop.call_soon_threadsafe(run)
        return answer.result(ANSWER_S)


def _respond(
    start_response: Any, status: str, body: bytes, *headers: tuple[str, str], content: str = ""
) -> list[bytes]:
    content = content or "text/plain; charset=utf-8"
    start_response(status, [("Content-Type", content), ("Content-Length", str(len(body))), *headers])
    return [body]


class _Server(ThreadingMixIn, WSGIServer):
    daemon_threads = True
    request_queue_size = 64
    timeout = 0

    def __init__(self, address: tuple[str, int], handler: type[WSGIRequestHandler]) -> None:
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        super().__init__(address, handler)

    def server_bind(self) -> None:
        """Bind the socket, skipping the reverse DNS lookup of the base class."""
        TCPServer.server_bind(self)
        self.server_name, self.server_port = str(self.server_address[0]), int(self.server_address[1])
        self.setup_environ()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Log failed requests at debug level only, because scrapers often disconnect."""
        log.debug("metrics: a request of %s failed", client_address, exc_info=True)


class _Handler(WSGIRequestHandler):
    timeout = ANSWER_S

    def log_message(self, format: str, *args: Any) -> None:
        """Suppress the access log."""
