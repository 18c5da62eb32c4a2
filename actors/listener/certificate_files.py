"""The certificate that connection points show, read from files; new ones take effect while clients stay connected."""

from __future__ import annotations

import contextlib
import ipaddress
import logging
import os
import ssl
import stat
import time
from datetime import UTC, datetime

from cluster.client.tls import ALPN
from cluster.config import TlsFiles
from cluster.errors import ConfigError

WEB = ("h2", "http/1.1", "http/1.0")
"""Offered for no other reason than to notice a browser, which asks for one of them. Without them a handshake without a
common protocol would look like one with a client that asks for none."""

_ALTERNATIVE_NAMES = bytes.fromhex("551d11")
"""The object identifier of the extension subjectAltName."""

log = logging.getLogger("kittiwake")

Stamps = tuple[tuple[int, int, int], ...]


class CertificateFiles:
    """The files that a setting names. Raises ConfigError if they cannot be used at the start.

    context: for new connections. When the files change, it is replaced, unless the new ones cannot be used.
    """

    def __init__(self, files: TlsFiles, setting: str = "client_port.tls") -> None:
        self._setting = setting
        self._files = files
        self._stamps = self._look()
        self.context, self._ends_s = read_certificate(files, setting)
        self._warn()

    def refresh(self) -> None:
        """Read the files again if they have changed. Those that cannot be used are logged once; the old ones stay."""
        stamps = self._look()
        if stamps == self._stamps:
            return
        self._stamps = stamps
        try:
            self.context, self._ends_s = read_certificate(self._files, self._setting)
        except ConfigError as error:
            log.error("%s; clients are still shown the certificate from before", error)
        else:
            log.info("clients are shown the new certificate %s", self._files.certificate)
            self._warn()

    def gauges(self) -> dict[str, int]:
        """Return for how long the certificate is good, in microseconds, negative once it has expired."""
        return {"certificate_expires_seconds": round((self._ends_s - time.time()) * 1e6)}

    def _warn(self) -> None:
        with contextlib.suppress(OSError):
            if os.stat(self._files.key).st_mode & stat.S_IROTH:
                log.warning("%s can be read by all users of this machine", self._files.key)
        if self._ends_s < time.time():
            log.error("%s has expired: clients will not connect", self._files.certificate)

    def _look(self) -> Stamps:
        """Return what changes with the files; a file that is not there has zeros."""
        stamps = []
        for path in (self._files.certificate, self._files.key, self._files.client_ca):
            if path is not None:
                try:
                    found = os.stat(path)
                    stamps.append((found.st_mtime_ns, found.st_size, found.st_ino))
                except OSError:
                    stamps.append((0, 0, 0))
        return tuple(stamps)


def read_certificate(files: TlsFiles, setting: str = "client_port.tls") -> tuple[ssl.SSLContext, float]:
    """Return what a server speaks TLS with, and when the first certificate of its chain expires, in seconds since 1970.

    Always a new context: one that is in use would be left half changed by a certificate without its key.
    Raises: ConfigError, which names the setting.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
    context.num_tickets = 0  # the SDK cannot resume a session, and they take a fifth of the time
    context.set_alpn_protocols([ALPN, *WEB])
    try:
        # OpenSSL would ask for the password of an encrypted key at the terminal.
        context.load_cert_chain(files.certificate, files.key, password=lambda: "")
        with open(files.certificate, encoding="ascii", errors="replace") as file:
            ends_s = min(map(_end, certificates_in(file.read())))
    except (OSError, ValueError) as error:  # SSLError is an OSError
        pair = f"certificate {files.certificate}, key {files.key}"
        raise ConfigError(
            f"{setting}: {pair}: {_why(error, 'no certificate and its key in PEM form, not encrypted')}"
        ) from error
    if files.client_ca is not None:
        try:
            context.load_verify_locations(files.client_ca)
        except OSError as error:
            raise ConfigError(
                f"{setting}: client_ca {files.client_ca}: {_why(error, 'no certificates in PEM form')}"
            ) from error
        context.verify_mode = ssl.CERT_OPTIONAL
    return context, ends_s


def _why(error: Exception, expected: str) -> str:
    if isinstance(error, ssl.SSLError) or not isinstance(error, OSError):
        reason = (getattr(error, "reason", None) or "").replace("_", " ").lower()
        return f"{expected}: {reason}" if reason else expected
    return error.strerror or str(error)


def certificates_in(text: str) -> list[bytes]:
    """Return the certificates of a PEM file, in DER."""
    begin, end = ssl.PEM_HEADER, ssl.PEM_FOOTER
    return [ssl.PEM_cert_to_DER_cert(begin + part.partition(end)[0] + end) for part in text.split(begin)[1:]]


def _end(certificate: bytes) -> float:
    """Return when a certificate expires, in seconds since 1970.

    It is read from the bytes here, as the library `cryptography` would take 20 MB in each process. OpenSSL has accepted
    the certificate before, so its form is right.
    """
    fields = [field for tag, field in _fields(certificate) if tag != 0xA0]  # without the version, which is optional
    _, (tag, until) = _elements(fields[3])  # after the serial number, the algorithm and the issuer
    form = "%y%m%d%H%M%SZ" if tag == 0x17 else "%Y%m%d%H%M%SZ"
    return datetime.strptime(until.decode("ascii"), form).replace(tzinfo=UTC).timestamp()


def hosts_of(certificate: bytes) -> list[str]:
    """Return the DNS names and IP addresses of a certificate that OpenSSL has accepted."""
    for tag, field in _fields(certificate):
        for _, extension in _elements(_elements(field)[0][1]) if tag == 0xA3 else []:
            (_, identifier), *_, (_, value) = _elements(extension)
            if identifier == _ALTERNATIVE_NAMES:
                return [
                    name.decode("ascii", "replace") if kind == 0x82 else str(ipaddress.ip_address(name))
                    for kind, name in _elements(_elements(value)[0][1])
                    if kind in (0x82, 0x87)  # dNSName, iPAddress
                ]
    return []


def _fields(certificate: bytes) -> list[tuple[int, bytes]]:
    """Return the elements of the part of a certificate that is signed."""
    (_, whole), *_ = _elements(certificate)
    (_, signed), *_ = _elements(whole)
    return _elements(signed)


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Return the elements that stand one after the other, as (tag, content)."""
    found = []
    at = 0
    while at < len(der):
        tag, size = der[at], der[at + 1]
        at += 2
        if size & 0x80:  # a long one: this says how many bytes its size has
            digits = size & 0x7F
            size = int.from_bytes(der[at : at + digits], "big")
            at += digits
        found.append((tag, der[at : at + size]))
        at += size
    return found
