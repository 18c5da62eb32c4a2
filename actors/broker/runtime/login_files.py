"""Announces the expiry of the files on which logins depend, and reports those that lock clients out.

The coordinator watches `tokens.keys` and `hook.ca` in the users that are in force, and on its own machine the server
certificates and `web.ca`. A lockout at a client port is reported by the connection point that serves the port
(`listener/certificate_files.py`). A file of a server that does not run locks nobody out, and is only a warning.
"""

import contextlib
import logging
import ssl
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import msgspec

from actors.broker.listener.der import Certificate, blocks_in, common_name_in
from cluster.config import Config
from cluster.health.verdict import Fault
from cluster.helpers.files import stamp_of
from cluster.messages import Users
from cluster.users.directory import Hook, certificates_in
from cluster.users.tokens import Tokens

NOTICE_S = 7 * 86_400
NOTICE_SHARE = 1 / 4
"""The part of its lifetime for which a short-lived certificate is announced. Automatic renewal comes at a third."""
ADVICE = "renew or repair the file; no restart is needed"

log = logging.getLogger("kittiwake")


class LoginFile(NamedTuple):
    setting: str
    certificates: list[Certificate]
    effect: str
    """What fails while the file locks clients out, or "" if a connection point reports that."""
    is_chain: bool = False
    """Whether all certificates must be valid. Of several authorities, any one may be the one in use."""

    def lockout(self, now_s: float) -> str:
        """Return why the file locks clients out, or ""."""
        if not self.certificates:
            return f"{self.setting} has no usable content"
        invalid = [one for one in self.certificates if not one.start_s <= now_s <= one.end_s]
        if len(invalid) < (1 if self.is_chain else len(self.certificates)):
            return ""
        return self._describe(max(invalid, key=lambda one: one.end_s), now_s)

    def notice(self, now_s: float) -> str:
        """Describe the certificate whose expiry is near or has passed last, or return ""."""
        near = [one for one in self._newest() if one.end_s - now_s < _notice_s(one)]
        first = min(near, key=lambda one: (one.end_s < now_s, abs(one.end_s - now_s)), default=None)
        return "" if first is None else self._describe(first, now_s)

    def end_s(self, now_s: float) -> float:
        """Return the next expiry, or the one since which clients are locked out, in Unix seconds."""
        ends_s = [one.end_s for one in self._newest()] or [now_s]
        return min((one for one in ends_s if self.is_chain or one > now_s), default=max(ends_s))

    def _newest(self) -> list[Certificate]:
        """Leave out each authority that has been renewed."""
        by_end = sorted(self.certificates, key=lambda one: one.end_s)
        return by_end if self.is_chain else list({one.subject: one for one in by_end}.values())

    def _describe(self, certificate: Certificate, now_s: float) -> str:
        state, at_s = "has expired on" if certificate.end_s < now_s else "expires on", certificate.end_s
        if now_s < certificate.start_s:
            state, at_s = "is not valid before", certificate.start_s
        name, at = common_name_in(certificate.subject)[:64], datetime.fromtimestamp(at_s, UTC)
        return f"{self.setting}: the certificate {name!r} {state} {at:%Y-%m-%d %H:%M} UTC"


class _Sections(msgspec.Struct):
    """The part of a `UsersDocument` that contains files."""

    tokens: Tokens | None = None
    hook: Hook | None = None


class LoginFiles:
    """`refresh` runs on the thread of a `FileWatch`, because a mount can hang. The other methods read no file."""

    def __init__(
        self, config: Callable[[], Config], users: Callable[[], Users | None], runs_ngsi: Callable[[], bool]
    ) -> None:
        self._config, self._users, self._runs_ngsi = config, users, runs_ngsi
        self._of_users: tuple[Users | None, list[LoginFile]] = None, []
        self._on_disk: dict[str, tuple[object, LoginFile]] = {}  # by setting, with the stamp at which it was read
        self._files: list[LoginFile] = []
        self._logged: set[Fault] = set()

    def refresh(self) -> None:
        """Read the files that have changed, and log each new finding."""
        if (users := self._users()) is not self._of_users[0]:
            self._of_users = users, list(_files_in(users))
        on_disk = {}
        for path, file in _configured(self._config()):
            if (found := self._read(Path(path).expanduser(), file)) is not None:
                on_disk[file.setting] = found
        self._on_disk, self._files = on_disk, self._of_users[1] + [file for _, file in on_disk.values()]
        logged, self._logged = self._logged, {*self.faults(), *self.warnings()}
        for text in sorted(one.text for one in self._logged - logged):
            log.warning("%s", text)

    def _read(self, path: Path, file: LoginFile) -> tuple[object, LoginFile] | None:
        """Like a server, keep the former certificates while they are better. `FileWatch` reports an unusable file."""
        former, stamp, now_s = self._on_disk.get(file.setting), (path, stamp_of(path)), time.time()
        if former is not None and former[0] == stamp:
            return former
        with contextlib.suppress(OSError):
            file = file._replace(certificates=_parsed(path.read_text("ascii", "replace")))
        is_worse = file.is_chain and file.lockout(now_s) and former is not None and not former[1].lockout(now_s)
        return former if is_worse or not file.certificates else (stamp, file)

    def faults(self) -> list[Fault]:
        causes = ((one, one.lockout(time.time())) for one in self._files if one.effect and self._is_in_use(one))
        return [_finding(one, f"{cause}, so {one.effect}") for one, cause in causes if cause]

    def warnings(self) -> list[Fault]:
        now_s = time.time()

        def warning(file: LoginFile) -> str:
            if cause := file.lockout(now_s):
                return "" if self._is_in_use(file) else cause
            return file.notice(now_s)

        return [_finding(one, text) for one in self._files if (text := warning(one))]

    def _is_in_use(self, file: LoginFile) -> bool:
        if file.setting == "web.ca":
            config = self._config()
            return config.web.enabled or any(sink.enabled for sink in config.sinks.values()) or self._runs_ngsi()
        return file.setting != "ngsi.tls" or self._runs_ngsi()

    def gauges(self) -> dict[str, int]:
        """Return the time until the next expiry, in microseconds. The client ports have metrics of their own."""
        now_s = time.time()
        ends_s = [one.end_s(now_s) for one in self._files if one.effect]
        return {"login_files_expire_seconds": round((min(ends_s) - now_s) * 1e6)} if ends_s else {}


def _configured(config: Config) -> Iterator[tuple[str, LoginFile]]:
    servers = [(key, port.tls, "") for key, port in config.ports.items()]
    servers.append(("web", config.web.tls if config.web.enabled else None, "browsers and HTTP clients cannot connect"))
    servers.append(("ngsi", config.ngsi.tls, "NGSI clients cannot connect"))
    for key, tls, effect in servers:
        if tls is not None:
            yield tls.certificate, LoginFile(f"{key}.tls", [], effect, is_chain=True)
    if config.web.ca is not None and config.client_port.tls is not None:
        yield config.web.ca, LoginFile("web.ca", [], "the web server and the sinks cannot log in")


def _files_in(users: Users | None) -> Iterator[LoginFile]:
    sections = _Sections()
    with contextlib.suppress(msgspec.DecodeError):  # no users, or a list that another release has written
        sections = msgspec.msgpack.decode(users.document if users else b"", type=_Sections)
    if sections.tokens is not None and not sections.tokens.keys:  # damaged, and without a last good copy
        yield LoginFile("tokens.keys", [], "nobody can log in with a token")
    if (hook := sections.hook) is not None and hook.ca is not None and hook.url.lower().startswith("https:"):
        yield LoginFile("hook.ca", _parsed(certificates_in(hook.ca)), "nobody can log in through the hook")


def _parsed(text: str) -> list[Certificate]:
    """Return the certificates in a PEM text, or none if OpenSSL refuses one of them."""
    try:
        blocks = blocks_in(text)
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=b"".join(blocks))
        return list(map(Certificate.of, blocks))
    except OSError, ValueError, IndexError:
        return []


def _notice_s(certificate: Certificate) -> float:
    return min(NOTICE_S, (certificate.end_s - certificate.start_s) * NOTICE_SHARE)


def _finding(file: LoginFile, text: str) -> Fault:
    return Fault("broker", file.setting, "problem", text, ADVICE)
