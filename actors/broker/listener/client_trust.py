"""What a port's `client_ca` and `client_crl` mean for clients that are connected, or want to connect.

OpenSSL checks a client's certificate only in the handshake. `Gate.current` checks it from then on, with the ids here.

The dates in the files announce a lockout. Whether a list suits a certificate is left to OpenSSL: the first handshake
that fails over a list is remembered until the files change.
"""

import math
import time
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

from actors.broker.listener.der import Certificate, Name, RevocationList, blocks_in, common_name_in
from cluster.config import TlsFiles
from cluster.messages import ClientCertificate, TrustChanged

_NOT_VALID_YET: Final = 11
LIST_ERRORS: Final = {
    3: "an authority has no list that its present key has signed",
    8: "an authority's list was signed by another key",
    _NOT_VALID_YET: "the list of an authority's key is not valid yet",
    12: "the list of an authority's key has expired",
    33: "the signer of an authority's list is not in client_ca",
    35: "an authority's certificate lacks the key usage cRLSign",
    36: "an authority's list has a critical extension that OpenSSL does not know",
    44: "an authority's list is limited to a distribution point or a kind that its certificates lack",
    54: "the signer of an authority's list is not trusted",
}
"""The causes of the failed verifications for which `client_crl` is to blame, by OpenSSL's X509_V_ERR code."""

_ANY_KEY: Final = b"any"
"""Stands for the issuer's key in the id of a certificate that does not identify that key."""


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
        self.list_errors: set[int] = set()
        """The LIST_ERRORS with which these files have refused a client of a trusted authority."""

    def _ends(self) -> dict[tuple[str, Name], float]:
        """Return when each authority's clients are locked out, in Unix seconds, by cause and authority."""
        ends_s: dict[tuple[str, Name], float] = {}
        found = [("client_ca: {} has expired", one.subject, one.end_s) for one in self._authorities]
        found += [("client_crl: the list of {} has expired", one.issuer, one.end_s) for one in self._lists]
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
        has_early_list = any(now_s < one.start_s for one in self._lists)  # this error passes without a new file
        errors = self.list_errors if has_early_list else self.list_errors - {_NOT_VALID_YET}
        causes += [f"client_crl: {LIST_ERRORS[one]}" for one in sorted(errors)]
        return [f"{self._setting}.{cause}" for cause in causes]

    def changed(self) -> TrustChanged:
        revoked: set[bytes] = set()
        for one in self._lists:
            key_ids = (one.issuer_key_id, _ANY_KEY) if one.issuer_key_id else (b"",)
            issuers = [_digest((one.issuer, key_id)) for key_id in key_ids]
            serials = one.serials(with_holds=not self._is_superseded(one))
            revoked.update(issuer + serial for serial in serials for issuer in issuers)
        self._add_descendants(revoked)
        return TrustChanged(self._setting, frozenset(map(_authority_id, self._authorities)), frozenset(revoked))

    def _is_superseded(self, older: RevocationList) -> bool:
        """Return whether a later, complete list for the same certificates is in force."""
        return any(
            (one.issuer, one.issuer_key_id, one.scope) == (older.issuer, older.issuer_key_id, older.scope)
            and older.start_s < one.start_s <= time.time()
            and not one.is_delta
            for one in self._lists
        )

    def _add_descendants(self, revoked: set[bytes]) -> None:
        """Also revoke the authorities below a revoked one, because a verified chain ends at the first in the file."""
        found = [one for one in self._authorities if not revoked.isdisjoint(_ids_of(one))]
        for parent in found:  # the list grows
            for one in self._authorities:
                is_same_key = not (one.issuer_key_id and parent.key_id) or one.issuer_key_id == parent.key_id
                if one.issuer == parent.subject and is_same_key and one not in found:
                    found.append(one)
                    revoked.add(_ids_of(one)[0])


def certificate_of(tls: Any, setting: str) -> ClientCertificate | None:
    """Return the certificate that the client of an `ssl.SSLObject` has presented to the port with this setting."""
    if tls is None or (der := tls.getpeercert(binary_form=True)) is None:
        return None
    verified = tls.get_verified_chain()
    chain = list(map(Certificate.of, verified or [der]))
    # OpenSSL checks only the client's own certificate, because otherwise every authority would need a list.
    # The last one counts too, because it can be an intermediate authority.
    ids = tuple(id for one in chain for id in _ids_of(one))
    root = _authority_id(chain[-1]) if verified else b""
    return ClientCertificate(setting, root, ids, int(chain[0].end_s * 1000))


def _ids_of(certificate: Certificate) -> tuple[bytes, ...]:
    """Return a certificate's ids in the lists that do not identify their issuer's key, and in those that do."""
    key_ids = b"", certificate.issuer_key_id or _ANY_KEY
    return tuple(_digest((certificate.issuer, key_id)) + certificate.serial for key_id in key_ids)


def _named(name: Name) -> str:
    return f"the authority {common_name_in(name)[:64]!r}"


def _authority_id(authority: Certificate) -> bytes:
    return _digest((authority.subject, authority.key))  # stays the same if the authority's certificate is renewed


def _digest(value: object) -> bytes:
    return sha256(repr(value).encode()).digest()[:12]
