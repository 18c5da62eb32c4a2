"""The protocol of an external user directory, an HTTP service that authenticates users missing from the users file.

    POST {"user": "ana", "password": "...", "client_id": "ana/1", "address": "192.0.2.7"}
    200  {"role": "district", "seconds": 3600}     accepted; the answer is cached for that many seconds
    200  {"role": null}, or 401, 403, 404          rejected

Any other response counts as a failure of the directory, and the login is refused.
"""

import re
from typing import Annotated, Final, NamedTuple
from urllib.parse import urlsplit

import msgspec
from msgspec import Meta

from cluster.config import Settings
from cluster.errors import ConfigError
from cluster.helpers.loopback import is_loopback
from cluster.users.named_files import DamagedFileError

ANSWER_BYTES: Final = 4096
REFUSALS: Final = (401, 403, 404)
SECONDS_MAX: Final = 86_400
_CERTIFICATE: Final = re.compile(r"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END CERTIFICATE-----", re.ASCII)


class Hook(Settings, frozen=True, omit_defaults=True):
    """An HTTP service that authenticates users who are not listed in the users file.

    url: Receives a POST with the user name, password, client id and address. It must be `https://`, or `http://` on
    loopback.
    ca: A file with the CA certificates for verifying the service, relative to the users file. null uses the system's
    trust store.
    token: A bearer token sent with each request (`Authorization: Bearer`), or null for none.
    """

    url: str
    ca: str | None = None
    token: str | None = None


class DirectoryAnswer(NamedTuple):
    role: str = ""
    """The user's role, or "" if the login is rejected."""
    seconds: int = 0
    """How long the answer may be cached."""
    failure: str = ""
    """Why the directory gave no usable answer, or "" if it did."""


class _Document(msgspec.Struct):
    role: str | None
    seconds: Annotated[float, Meta(ge=0)] = 0


_decode = msgspec.json.Decoder(_Document).decode


def check_hook(hook: Hook) -> None:
    """Raise ConfigError if the login service's settings are invalid, or would expose passwords on the network."""
    try:
        parts = urlsplit(hook.url)
        host, _ = parts.hostname or "", parts.port
    except ValueError as error:
        raise ConfigError(f"url: {error}") from error
    if parts.scheme not in ("http", "https") or not host:
        raise ConfigError(f"url: {hook.url!r} is not a URL such as https://directory.city.example/login")
    if parts.scheme == "http" and not is_loopback(host):
        raise ConfigError(f"url: the secrets of users would go to {host} in clear; use https")
    if parts.username is not None or parts.fragment:
        raise ConfigError("url: it has a user or a fragment; a secret for the service goes into `token`")
    for key, text in (("url", hook.url), ("token", hook.token or "")):
        if not text.isascii() or not text.isprintable() or " " in text:
            raise ConfigError(f"{key}: it has a character that is not allowed in a request")
    if hook.ca is not None and not certificates_in(hook.ca):
        raise DamagedFileError("ca: the file has no certificate in PEM")


def certificates_in(text: str) -> str:
    """Return the certificates in a PEM text without the surrounding comments, which `ssl` rejects if not ASCII."""
    return "".join(f"{block}\n" for block in _CERTIFICATE.findall(text))


def read_answer(status: int, body: bytes) -> DirectoryAnswer:
    if status in REFUSALS:
        return DirectoryAnswer()
    if status != 200:
        return DirectoryAnswer(failure=f"it answered with status {status}")
    try:
        found = _decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        return DirectoryAnswer(failure=f"its answer is not as expected: {error}")
    return DirectoryAnswer(found.role or "", int(min(found.seconds, SECONDS_MAX)))
