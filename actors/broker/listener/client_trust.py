"""What a port's `client_ca` and `client_crl` mean for clients that are connected, or want to connect.

OpenSSL checks a client's certificate only in the handshake. `Gate.current` checks it from then on, with the ids here.
"""

import math
import time
from hashlib import sha256
from pathlib import Path
from typing import Any

from actors.broker.listener.der import Certificate, Name, RevocationList, blocks_in, common_name_in
from cluster.config import TlsFiles
from cluster.messages import ClientCertificate, TrustChanged


class ClientTrust:
    """The authorities and revocation lists of one port. Raises OSError or ValueError."""

    def __init__(self, files: TlsFiles | None, setting: str) -> None:
        paths = () if files is None else filter(None, (files.client_ca, files.client_crl))
        text = "\n".join(Path(path).read_text("ascii", "replace") for path in paths)  # OpenSSL takes both from either
        self._setting = setting
        blocks = blocks_in(text) + blocks_in(text, "TRUSTED CERTIFICATE") + blocks_in(text, "X509 CERTIFICATE")
        self._authorities = list(map(Certificate.of, blocks))
        self._lists = list(map(RevocationList.of, blocks_in(text, "X509 CRL"))) if files and files.client_crl else []
        self._ends_s = self._ends()

    def _ends(self) -> dict[tuple[str, Name], float]:
        """Return when each authority's clients are locked out, in Unix seconds, by cause and authority."""
        ends_s: dict[tuple[str, Name], float] = {}
        found = [("client_ca: {} has expired", one.subject, one.end_s) for one in self._authorities]
        found += [("client_crl: the list of {} has expired", one.issuer, one.end_s) for one in self._lists]
        # Only the issuer of a client's own certificate needs a list, and that may be an intermediate authority.
        listed, subjects = {one.issuer for one in self._lists}, {one.subject for one in self._authorities}
        if listed and listed <= subjects:
            parents = {one.issuer for one in self._authorities if one.issuer != one.subject}
            found += [("client_crl: {} has no list", name, 0.0) for name in sorted(subjects - listed - parents)]
        for cause, name, end_s in found:  # of several certificates or lists with one name, the newest counts
            text = cause.format(_named(name))
            ends_s[text, name] = max(end_s, ends_s.get((text, name), 0.0))
        return ends_s

    @property
    def end_s(self) -> float:
        return min(self._ends_s.values(), default=math.inf)

    def lockouts(self) -> list[str]:
        """Return why all clients of some authority are refused now. Each text begins with the setting."""
        now_s = time.time()
        causes = [cause for (cause, _), end_s in self._ends_s.items() if end_s < now_s]
        early = {one.issuer for one in self._lists} - {one.issuer for one in self._lists if one.start_s <= now_s}
        causes += [f"client_crl: the list of {_named(name)} is not valid yet" for name in sorted(early)]
        if all(now_s < one.start_s for one in self._authorities):  # one of several may be installed ahead of its use
            causes += [f"client_ca: {_named(one.subject)} is not valid yet" for one in self._authorities[:1]]
        return [f"{self._setting}.{cause}" for cause in causes]

    def changed(self) -> TrustChanged:
        revoked = frozenset(
            issuer + serial for one in self._lists for issuer in [_digest(one.issuer)] for serial in one.serials()
        )
        return TrustChanged(self._setting, frozenset(map(_authority_id, self._authorities)), revoked)


def certificate_of(tls: Any, setting: str) -> ClientCertificate | None:
    """Return the certificate that the client of an `ssl.SSLObject` has presented to the port with this setting."""
    if tls is None or (der := tls.getpeercert(binary_form=True)) is None:
        return None
    verified = tls.get_verified_chain()
    chain = list(map(Certificate.of, verified or [der]))
    # OpenSSL checks only the client's own certificate, because otherwise every authority would need a list.
    ids = tuple(_digest(one.issuer) + one.serial for one in chain[:-1] or chain)
    root = _authority_id(chain[-1]) if verified else b""
    return ClientCertificate(setting, root, ids, int(chain[0].end_s * 1000))


def _named(name: Name) -> str:
    return f"the authority {common_name_in(name)[:64]!r}"


def _authority_id(authority: Certificate) -> bytes:
    return _digest((authority.subject, authority.key))  # stays the same if the authority's certificate is renewed


def _digest(value: object) -> bytes:
    return sha256(repr(value).encode()).digest()[:12]
