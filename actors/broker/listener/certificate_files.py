"""Loads the server's TLS certificate from files, and reloads it without disconnecting clients."""

import contextlib
import logging
import math
import os
import ssl
import stat
import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple

from actors.broker.listener.client_trust import LIST_ERRORS, ClientTrust
from actors.broker.listener.der import Certificate, blocks_in
from actors.broker.listener.forged_chains import check_signatures_before_lists
from actors.broker.listener.tls_contexts import TlsContexts
from cluster.config import ListeningPort, MqttListener, TlsFiles
from cluster.errors import ConfigError
from cluster.helpers.tls import use_usual_ciphers
from cluster.messages import TrustChanged
from cluster.wire.codec import ALPN

WEB = ("http/1.1", "h2", "http/1.0")
"""The ALPN protocols accepted from browsers, in order of preference.

A WebSocket needs HTTP/1.1, and Firefox offers `h2` as well. Without the other two, a browser that offers only those
would look like a client without ALPN.
"""

WARNING_S = 86_400
"""How long before the clients of an authority are locked out the log warns of it."""

log = logging.getLogger("kittiwake")

type Stamps = tuple[tuple[int, int, int], ...]
"""Each file's time of change (also of its mode), size and inode; or zeros."""


class TlsOptions(NamedTuple):
    requires_certificate: bool = False
    ciphers: str | None = None
    """An OpenSSL cipher list, or None for OpenSSL's default."""

    @classmethod
    def of(cls, port: ListeningPort) -> TlsOptions:
        return cls(port.client_certificates != "optional", port.ciphers) if isinstance(port, MqttListener) else cls()


DEFAULTS = TlsOptions()


class CertificateFiles:
    """The server certificate, reloaded when its files change. Raises ConfigError if they are unusable at startup.

    Args:
        configured: Returns the files that the configuration names now, which a reload can change.
        is_replacement: Start even if the files are unusable. `is_loaded` is then false until they are repaired.
        secret: The cluster's secret, from which the keys of session tickets are derived (`tls_contexts.py`).
    """

    def __init__(
        self,
        files: TlsFiles,
        setting: str = "client_port.tls",
        options: TlsOptions = DEFAULTS,
        configured: Callable[[], TlsFiles | None] = lambda: None,
        *,
        is_replacement: bool = False,
        secret: bytes = b"",
    ) -> None:
        self._secret = secret and secret + setting.encode()  # a ticket is valid only for the port that has issued it
        self._configured = configured
        self._options = options
        self.setting = setting
        self._files = files
        self._stamps = self._read_stamps()
        self._retry_s = math.inf  # when to read unchanged files again, in Unix seconds
        self._starts_s = 0.0
        self.is_loaded = True
        self.trust = ClientTrust(None, setting)
        self.on_trust: Callable[[TrustChanged], None] = lambda _: None
        self._is_trust_due = files.client_crl is not None
        self._warned_end_s = math.inf  # the `ClientTrust.end_s` of which the log has warned
        try:
            self.contexts, self._starts_s, self._ends_s, self.trust = self._load()
        except ConfigError as error:
            if not is_replacement:
                raise
            log.error("%s; the port stays closed until the files are repaired", error)
            empty = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            self.contexts, self._ends_s, self.is_loaded = TlsContexts(empty, lambda: empty, b""), time.time(), False
        else:
            self._warn()

    def _load(self) -> tuple[TlsContexts, float, float, ClientTrust]:
        read = partial(_read_context, self._files, self.setting, self._options)
        context, (starts_s, ends_s) = read()
        contexts = TlsContexts(context, lambda: read()[0], self._secret, resumes=self._files.tickets)
        return contexts, starts_s, ends_s, read_trust(self._files, self.setting)

    @property
    def context(self) -> ssl.SSLContext:
        return self.contexts.default

    @property
    def is_usable(self) -> bool:
        return self.is_loaded and time.time() <= self._ends_s

    def lockouts(self) -> list[str]:
        """Return why clients are refused, other than by an expired certificate. Each text begins with the setting."""
        is_early = time.time() < self._starts_s
        return [f"{self.setting}: the certificate is not valid yet"] * is_early + self.trust.lockouts()

    def record_refusal(self, context: ssl.SSLContext, verify_code: int) -> None:
        """Record why a handshake with this context has refused a certificate, if the present files are to blame."""
        if verify_code in LIST_ERRORS and context in self.contexts:
            self.trust.list_errors.add(verify_code)

    def refresh(self) -> None:
        """Reload the files if they have changed. If they are unusable, log once and keep the old certificate."""
        self._warn_of_lockout()
        if (files := self._configured() or self._files) != self._files:
            self._files, self._stamps = files, ()
        stamps = self._read_stamps()
        if stamps == self._stamps and time.time() < self._retry_s:
            return
        self._stamps, self._retry_s = stamps, math.inf
        try:
            loaded = self._load()
            if self.is_usable:  # a certificate that works gives way only to a valid one
                if (start_s := _validity_of(self._files.certificate)[0]) > time.time():
                    self._retry_s = start_s
                check_dates(self._files.certificate, self.setting)
            self.contexts, self._starts_s, self._ends_s, self.trust = loaded
        except (ConfigError, OSError, ValueError) as error:
            log.error("%s%s", error, "; the previous certificate stays in use" if self.is_loaded else "")
        else:
            self.is_loaded = True
            paths = self._files.certificate, self._files.client_ca, self._files.client_crl
            log.info("now serving the new certificate files: %s", ", ".join(filter(None, paths)))
            self._is_trust_due = True
            self.announce_trust()
            self._warn()

    def announce_trust(self) -> None:
        if self._is_trust_due:
            self._is_trust_due = False
            self.on_trust(self.trust.changed())

    def gauges(self) -> dict[str, int]:
        """Return the times until the files expire, in microseconds. They are negative after expiry."""
        ends_s = {"certificate_expires_seconds": self._ends_s, "client_trust_expires_seconds": self.trust.end_s}
        return {name: round((end_s - time.time()) * 1e6) for name, end_s in ends_s.items() if end_s < math.inf}

    def _warn_of_lockout(self) -> None:
        if self._warned_end_s != (end_s := self.trust.end_s) and end_s < time.time() + WARNING_S:
            self._warned_end_s = end_s
            at = f"{datetime.fromtimestamp(end_s, UTC):%Y-%m-%d %H:%M} UTC"
            soon = f"{self.setting}: client_ca or client_crl expires on {at}, which locks clients out"
            log.warning("%s", "; ".join(self.trust.lockouts()) or soon)

    def _warn(self) -> None:
        with contextlib.suppress(OSError):
            if os.stat(self._files.key).st_mode & stat.S_IROTH:
                log.warning("%s can be read by all users of this machine", self._files.key)
        if self._ends_s < time.time():
            log.error("%s has expired: clients will not connect", self._files.certificate)

    def _read_stamps(self) -> Stamps:
        stamps = []
        for path in (self._files.certificate, self._files.key, self._files.client_ca, self._files.client_crl):
            if path is not None:
                try:
                    found = os.stat(path)
                    stamps.append((found.st_ctime_ns, found.st_size, found.st_ino))
                except OSError:
                    stamps.append((0, 0, 0))
        return tuple(stamps)


def read_certificate(
    files: TlsFiles, setting: str = "client_port.tls", options: TlsOptions = DEFAULTS
) -> tuple[ssl.SSLContext, float]:
    """Return a server TLS context and the earliest expiry time in its certificate chain, in Unix seconds.

    The context is always new, because a failed load would leave a context in use half updated.

    Raises:
        ConfigError: The files are unusable. The message names `setting`.
    """
    context, (_, ends_s) = _read_context(files, setting, options)
    return context, ends_s


def _read_context(files: TlsFiles, setting: str, options: TlsOptions) -> tuple[ssl.SSLContext, tuple[float, float]]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
    context.num_tickets = 0  # `tls_contexts.py` enables tickets where they are safe
    context.set_alpn_protocols([ALPN, *WEB])
    validity = load_certificate(context, files.certificate, files.key, setting)
    if files.client_ca is not None:
        load_authorities(context, files.client_ca, f"{setting}: client_ca")
        context.verify_mode = ssl.CERT_REQUIRED if options.requires_certificate else ssl.CERT_OPTIONAL
        # An issuing authority needs no root beside it, which would admit the clients of all its other authorities.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if files.client_crl is not None:
        _load_revocations(context, files.client_crl, setting)
    if options.ciphers is None:
        use_usual_ciphers(context)
    else:
        try:
            context.set_ciphers(options.ciphers)
        except (ssl.SSLError, ValueError) as error:
            raise ConfigError(f"{setting}: the list {options.ciphers!r} selects no cipher") from error
    return context, validity


def read_trust(files: TlsFiles, setting: str) -> ClientTrust:
    """Raises ConfigError."""
    try:
        return ClientTrust(files, setting)
    except (OSError, ValueError, IndexError) as error:
        raise ConfigError(f"{setting}: client_ca or client_crl: {_why(error, 'not in PEM form')}") from error


def load_certificate(context: ssl.SSLContext, certificate: str, key: str, setting: str) -> tuple[float, float]:
    """Load a certificate and its key, and return when the whole chain is valid, in Unix seconds. Raises ConfigError."""
    try:
        # Without a password callback, OpenSSL would prompt on the terminal for an encrypted key.
        context.load_cert_chain(certificate, key, password=lambda: "")
        return _validity_of(certificate)
    except (OSError, ValueError) as error:  # SSLError is an OSError
        reason = _why(error, "expected a certificate and its own unencrypted key in PEM form")
        raise ConfigError(f"{setting}: certificate {certificate}, key {key}: {reason}") from error


def load_authorities(context: ssl.SSLContext, path: str, setting: str) -> None:
    """Make a context trust the CA certificates in a file. Raises ConfigError."""
    try:
        context.load_verify_locations(path)
    except OSError as error:
        raise ConfigError(f"{setting} {path}: {_why(error, 'no certificates in PEM form')}") from error


def check_dates(path: str, setting: str) -> None:
    """Raise ConfigError if a certificate in a file that OpenSSL has accepted is not valid now."""
    start_s, end_s = _validity_of(path)
    if not start_s <= time.time() <= end_s:
        state, at_s = ("is not valid before", start_s) if time.time() < start_s else ("has expired on", end_s)
        raise ConfigError(
            f"{setting}: certificate {path} {state} {datetime.fromtimestamp(at_s, UTC):%Y-%m-%d %H:%M} UTC"
        )


def _validity_of(path: str) -> tuple[float, float]:
    with open(path, encoding="ascii", errors="replace") as file:
        chain = list(map(Certificate.of, blocks_in(file.read())))
    return max(one.start_s for one in chain), min(one.end_s for one in chain)


def _load_revocations(context: ssl.SSLContext, path: str, setting: str) -> None:
    expected = "no revocation list in PEM form"
    try:
        context.load_verify_locations(path)
    except OSError as error:
        raise ConfigError(f"{setting}: client_crl {path}: {_why(error, expected)}") from error
    if not context.cert_store_stats()["crl"]:
        raise ConfigError(f"{setting}: client_crl {path}: {expected}")
    context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    check_signatures_before_lists(context)


def _why(error: Exception, expected: str) -> str:
    if isinstance(error, ssl.SSLError) or not isinstance(error, OSError):
        reason = (getattr(error, "reason", None) or "").replace("_", " ").lower()
        return f"{expected}: {reason}" if reason else expected
    return error.strerror or str(error)
