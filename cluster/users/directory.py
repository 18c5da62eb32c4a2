"""Asks an existing directory for users that do not stand in the file: a service of the city, by HTTP.

    POST {"user": "ana", "password": "...", "client_id": "ana/1", "address": "192.0.2.7"}
    200  {"role": "district", "seconds": 3600}     may come in; the answer holds for so long
    200  {"role": null}, or 401, 403, 404          may not

Everything else is no answer, and without an answer nobody comes in.
"""

from __future__ import annotations

import re
from typing import Annotated, Final, NamedTuple
from urllib.parse import urlsplit

import msgspec
from msgspec import Meta

from cluster.config import Settings
from cluster.errors import ConfigError
from cluster.loopback import is_loopback
from cluster.users.named_files import DamagedFileError

ANSWER_BYTES: Final = 4096
REFUSALS: Final = (401, 403, 404)
SECONDS_MAX: Final = 86_400
_CERTIFICATE: Final = re.compile(r"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END CERTIFICATE-----", re.ASCII)


class Hook(Settings, frozen=True, omit_defaults=True):
    """A service that is asked for names that do not stand in this file.

    url: Gets a POST with the name, the secret, the client id and the address; `https://`, or on this machine `http://`.
    ca: A file with the certificates of the authorities that the service's certificate is from, relative to this file;
        null for those that the machine trusts.
    token: Sent with each question, as `Authorization: Bearer`; null for none.
    """

    url: str
    ca: str | None = None
    token: str | None = None


class DirectoryAnswer(NamedTuple):
    """What the directory says of a login.

    role:    "" for one that it refuses. seconds: for how long that holds.
    failure: why there is no answer; "" if there is one.
    """

    role: str = ""
    seconds: int = 0
    failure: str = ""


class _Document(msgspec.Struct):
    role: str | None
    seconds: Annotated[float, Meta(ge=0)] = 0


_decode = msgspec.json.Decoder(_Document).decode


def check_hook(hook: Hook) -> None:
    """Refuse an address that secrets must not be sent to. Raises ConfigError."""
    try:
        parts = urlsplit(hook.url)
        host, _ = parts.hostname or "", parts.port
    except ValueError as error:
        raise ConfigError(f"url: {error}") from error
    if parts.scheme not in ("http", "https") or not host:
        raise ConfigError(f"url: {hook.url!r} is no address such as https://directory.city.example/login")
    if parts.scheme == "http" and not is_loopback(host):
        raise ConfigError(f"url: the secrets of users would go to {host} in clear; use https")
    if parts.username is not None or parts.fragment:
        raise ConfigError("url: it has a user or a fragment; a secret for the service goes into `token`")
    for key, text in (("url", hook.url), ("token", hook.token or "")):
        if not text.isascii() or not text.isprintable() or " " in text:
            raise ConfigError(f"{key}: it has a character that cannot stand in a request")
    if hook.ca is not None and not certificates_in(hook.ca):
        raise DamagedFileError("ca: the file has no certificate in PEM")


def certificates_in(text: str) -> str:
    """Return the PEM certificates of a file without the comments around them, which `ssl` takes only in ASCII."""
    return "".join(f"{block}\n" for block in _CERTIFICATE.findall(text))


def read_answer(status: int, body: bytes) -> DirectoryAnswer:
    """Return what an answer of the service means."""
    if status in REFUSALS:
        return DirectoryAnswer()
    if status != 200:
        return DirectoryAnswer(failure=f"it answered with status {status}")
    try:
        found = _decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        return DirectoryAnswer(failure=f"its answer is not as expected: {error}")
    return DirectoryAnswer(found.role or "", int(min(found.seconds, SECONDS_MAX)))
