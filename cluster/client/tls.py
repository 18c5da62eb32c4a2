"""The client's TLS settings: trusted CAs and an optional client certificate.

The server's certificate is always verified. `address.py` chooses the name that it must be valid for.
"""

import os
import re
import ssl
from weakref import WeakValueDictionary

from cluster.errors import ConfigError
from cluster.helpers.tls import client_context
from cluster.wire.codec import ALPN

FilePath = str | os.PathLike[str]
_UNKNOWN_AUTHORITY = (18, 19, 20, 21)
_OTHER_NAME = (62, 64)
"""OpenSSL's error codes (X509_V_ERR_...) for a certificate that does not have the expected name."""
_CERTIFICATE_ALERT = re.compile("ALERT_.*(CERTIFICATE|UNKNOWN_CA|DECRYPT_ERROR)")  # the last is for a bad signature
_contexts: WeakValueDictionary[object, ssl.SSLContext] = WeakValueDictionary()
"""A cache of TLS contexts, by file names and modification times. Loading the system's CAs takes 31 ms and 830 kB."""


class TlsError(OSError):
    """The peer does not speak TLS, or its certificate was rejected. Retrying is unlikely to help."""


class Tls:
    """A client's TLS files, which are reloaded when they change.

    Args:
        ca: A PEM file with the CA certificates to trust. None uses the system's trust store.
        certificate: The client's (certificate, key) PEM files, if it has any.

    Raises:
        ConfigError: A file is unreadable or invalid.
    """

    def __init__(self, ca: FilePath | None = None, certificate: tuple[FilePath, FilePath] | None = None) -> None:
        if certificate is not None and (isinstance(certificate, str | os.PathLike) or len(certificate) != 2):
            raise ConfigError("certificate must be two files: (certificate, key)")
        self._ca = ca
        self._certificate = None if certificate is None else tuple(certificate)
        self._files = [file for file in (ca, *(certificate or ())) if file is not None]
        self._context = self.context()

    def context(self) -> ssl.SSLContext:
        """Return the SSL context for the next connection. Raises ConfigError if a file is unreadable or invalid."""
        key = self._ca, self._certificate, self._stamps()
        self._context = _contexts.get(key) or self._made()
        _contexts[key] = self._context
        return self._context

    def _stamps(self) -> tuple[tuple[int, int], ...]:
        try:
            return tuple((found.st_mtime_ns, found.st_size) for found in map(os.stat, self._files))
        except OSError as error:
            raise ConfigError(f"{error.filename}: {error.strerror}") from error

    def _made(self) -> ssl.SSLContext:
        try:
            context = client_context(cafile=self._ca)
        except (ssl.SSLError, OSError) as error:
            raise ConfigError(f"{self._ca}: no certificates of authorities in PEM form{_why(error)}") from error
        context.set_alpn_protocols([ALPN])
        if self._certificate is not None:
            certificate, key = self._certificate
            try:
                # Pass an empty password, or OpenSSL would prompt on the terminal for an encrypted key.
                context.load_cert_chain(certificate, key, password=lambda: "")
            except (ssl.SSLError, OSError) as error:
                reason = "no certificate and its key in PEM form, not encrypted"
                raise ConfigError(f"{certificate}, {key}: {reason}{_why(error)}") from error
        return context


def refused(error: ssl.SSLError, address: str) -> TlsError:
    """Convert a failed TLS handshake with `address` (host:port) to an error that suggests a remedy."""
    if not isinstance(error, ssl.SSLCertVerificationError):
        if error.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"):
            return TlsError(f"{address} does not speak TLS; the address of such a port begins with kittiwake://")
        return TlsError(f"no TLS with {address}{_why(error)}")
    hint = ""
    if error.verify_code in _UNKNOWN_AUTHORITY:
        hint = "; `ca` names the file of an authority that is to be trusted"
    elif error.verify_code in _OTHER_NAME:
        hint = "; `server_name` sets the name that the certificate must have"
    return TlsError(f"the certificate of {address} is refused: {error.verify_message.rstrip('.')}{hint}")


def refusal_in(error: Exception | None) -> TlsError | None:
    """Return the refusal if a connection has ended with the broker's alert about the client's certificate."""
    if isinstance(error, ssl.SSLError) and _CERTIFICATE_ALERT.search(getattr(error, "reason", None) or ""):
        return TlsError(f"the broker does not accept the client's certificate, or needs one{_why(error)}")
    return None


def _why(error: Exception) -> str:
    reason = error.reason.replace("_", " ").lower() if isinstance(error, ssl.SSLError) and error.reason else ""
    if not isinstance(error, ssl.SSLError):
        reason = str(error)
    return f": {reason}" if reason else ""
