"""TLS of a client: whom it trusts, and the certificate that it shows itself.

The other side's certificate is verified always; there is no switch to turn that off. Whose certificate it has to be, is
said for each address by who connects (`address.py`).
"""

from __future__ import annotations

import os
import ssl
from weakref import WeakValueDictionary

from cluster.errors import ConfigError

FilePath = str | os.PathLike[str]
ALPN = "kittiwake"
"""So a browser that was led from another port of the same host to this one gets no connection."""
_UNKNOWN_AUTHORITY = (18, 19, 20, 21)
_OTHER_NAME = (62, 64)
_NOT_STRICT = range(78, 94)
"""Numbers of OpenSSL's reasons (X509_V_ERR_...) to refuse a certificate."""
_contexts: WeakValueDictionary[object, ssl.SSLContext] = WeakValueDictionary()
"""By files and their times. Clients with the same files share one: the system's authorities take 31 ms and 830 kB."""


class TlsError(OSError):
    """The other side speaks no TLS, or its certificate is refused; another attempt would hardly do better."""


class Tls:
    """Files with which a client speaks TLS. They are read again when they have changed, as certificates are renewed.

    ca:          certificates of the authorities to trust, PEM; None for those that the system trusts.
    certificate: (certificate, key) to show, PEM files; None to show none.
    Raises: ConfigError for a file that can't be used.
    """

    def __init__(self, ca: FilePath | None = None, certificate: tuple[FilePath, FilePath] | None = None) -> None:
        if certificate is not None and (isinstance(certificate, str | os.PathLike) or len(certificate) != 2):
            raise ConfigError("certificate must be two files: (certificate, key)")
        self._ca = ca
        self._certificate = None if certificate is None else tuple(certificate)
        self._files = [file for file in (ca, *(certificate or ())) if file is not None]
        self._context = self.context()

    def context(self) -> ssl.SSLContext:
        """Return what asyncio needs for the next connection. Raises ConfigError, as the constructor."""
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
            context = ssl.create_default_context(cafile=self._ca)
        except (ssl.SSLError, OSError) as error:
            raise ConfigError(f"{self._ca}: no certificates of authorities in PEM form{_why(error)}") from error
        context.set_alpn_protocols([ALPN])
        if self._certificate is not None:
            certificate, key = self._certificate
            try:
                # OpenSSL would ask for the password of an encrypted key at the terminal.
                context.load_cert_chain(certificate, key, password=lambda: "")
            except (ssl.SSLError, OSError) as error:
                reason = "no certificate and its key in PEM form, not encrypted"
                raise ConfigError(f"{certificate}, {key}: {reason}{_why(error)}") from error
        return context


def refused(error: ssl.SSLError, address: str) -> TlsError:
    """Return the error for a handshake that has failed here. address: host:port."""
    if not isinstance(error, ssl.SSLCertVerificationError):
        if error.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"):
            return TlsError(f"{address} does not speak TLS; the address of such a port begins with kittiwake://")
        return TlsError(f"no TLS with {address}{_why(error)}")
    hint = ""
    if error.verify_code in _UNKNOWN_AUTHORITY:
        hint = "; `ca` names the file of an authority that is to be trusted"
    elif error.verify_code in _OTHER_NAME:
        hint = "; `server_name` says whose certificate it has to be"
    elif error.verify_code in _NOT_STRICT:
        hint = (
            "; Python 3.13 and later check certificates strictly: an authority needs the extension "
            "keyUsage=critical,keyCertSign, and `kittiwake tls new` makes certificates that pass"
        )
    return TlsError(f"the certificate of {address} is refused: {error.verify_message.rstrip('.')}{hint}")


def _why(error: Exception) -> str:
    """Return the reason behind a colon, "" if OpenSSL has none that says more."""
    reason = error.reason.replace("_", " ").lower() if isinstance(error, ssl.SSLError) and error.reason else ""
    if not isinstance(error, ssl.SSLError):
        reason = str(error)
    return f": {reason}" if reason else ""
