"""Converts Mosquitto's listeners to the entries of `mqtt.listeners`."""

import os
from pathlib import Path
from typing import Any, Final, NamedTuple

from actors.tools.mosquitto.conf import Listener, flag
from actors.tools.mosquitto.source import Line, Report, find_file, first_word
from cluster.config import ALL_INTERFACES
from cluster.helpers.loopback import is_loopback

RESTRICTIONS: Final = {
    "mount_point": "topic prefixes per listener are not supported",
    "clientid_prefixes": "client ids cannot restrict logins",
    "psk_hint": "pre-shared TLS keys are not supported",
    "bind_interface": "a listener binds to an address, not to an interface",
    "tls_engine": "OpenSSL engines are not supported",
    "enable_proxy_protocol": "the PROXY protocol needs the proxies' addresses in client_port.proxies",
    "use_subject_as_username": "a certificate's user name is its common name, not its whole subject",
}
"""Options that prevent a listener's conversion, because ignoring them would make it too permissive, or break it."""
CONVERTED: Final = frozenset(
    """acl_file allow_anonymous auth_plugin cafile certfile ciphers crlfile global_plugin keyfile
    listener_allow_anonymous max_connections password_file plugin plugin_load plugin_use protocol require_certificate
    socket_domain use_identity_as_username use_subject_as_username use_username_as_clientid
    websockets_origin""".split()  # noqa: SIM905
)
"""Listener options that this module, `users.py` or `limits.py` handles."""


class Converted(NamedTuple):
    source: Listener
    settings: dict[str, Any]
    """The entry for `mqtt.listeners`, without `insecure`."""

    @property
    def name(self) -> str:
        return str(self.settings["name"])

    @property
    def uses_identity(self) -> bool:
        return self.settings.get("client_certificates") == "identity"

    @property
    def is_public(self) -> bool:
        return not is_loopback(self.settings["host"])


def convert_listeners(listeners: list[Listener], folder: Path, report: Report) -> list[Converted]:
    """Convert the listeners that Kittiwake can run with the same restrictions, and report the others."""
    converted: list[Converted] = []
    for listener in listeners:
        if (obstacle := _obstacle(listener)) is not None:
            line, reason = obstacle
            which = f"the listener on port {listener.port}" if listener.port else "the listener"
            report.add("not converted", line, f"{reason}, so {which} is left out")
            continue
        for key, line in listener.options.items():
            if key not in CONVERTED:
                report.add("not converted", line, f"{key} has no equivalent")
        scheme = ("ws" if _word(listener, "protocol") == "websockets" else "mqtt") + "s" * _has_tls(listener)
        name = f"{scheme}-{listener.port}"
        if any(one.name == name for one in converted):
            name += f"-{len(converted) + 1}"
        everywhere = {"ipv4": "0.0.0.0", "ipv6": "::"}.get(_word(listener, "socket_domain"), ALL_INTERFACES)
        settings = {"name": name, "host": listener.host or everywhere, "port": listener.port}
        converted.append(Converted(listener, settings | _tls(listener, folder, report)))
    for one in converted:
        if any(other.source.port == one.source.port + 1 for other in converted):
            reason = "the next port is a listener too, so the cluster cannot have a second connection point"
            report.add("changed", one.source.line, reason)
    return converted


def _word(listener: Listener, key: str) -> str:
    return first_word(listener.options[key].value)[0] if key in listener.options else ""


def _has_tls(listener: Listener) -> bool:
    return "certfile" in listener.options and "keyfile" in listener.options


def _obstacle(listener: Listener) -> tuple[Line, str] | None:
    options = listener.options
    if not listener.port:
        return listener.line, "Unix sockets are not supported"
    for key, reason in RESTRICTIONS.items():
        if key in options and (key != "use_subject_as_username" or flag(options[key])):
            return options[key], reason
    if _word(listener, "protocol") not in ("", "mqtt", "websockets"):
        return options["protocol"], "only the protocols mqtt and websockets are supported"
    if not _has_tls(listener) and (line := options.get("certfile") or options.get("keyfile")):
        return line, "TLS needs both certfile and keyfile"
    if listener.is_set("require_certificate") and not (_has_tls(listener) and "cafile" in options):
        return options["require_certificate"], "client certificates need certfile, keyfile and cafile (not capath)"
    if listener.is_set("use_identity_as_username") and not listener.is_set("require_certificate"):
        return options["use_identity_as_username"], "use_identity_as_username needs require_certificate"
    return None


def _tls(listener: Listener, folder: Path, report: Report) -> dict[str, Any]:
    keys = {"certfile": "certificate", "keyfile": "key"} if _has_tls(listener) else {}
    settings: dict[str, Any] = {}
    if listener.is_set("require_certificate"):
        keys |= {"cafile": "client_ca", "crlfile": "client_crl"}
        settings["client_certificates"] = "identity" if listener.is_set("use_identity_as_username") else "required"
    if keys and "ciphers" in listener.options:
        settings["ciphers"] = _word(listener, "ciphers")
    files = {}
    for key, line in listener.options.items():
        if key in keys:
            path = files[keys[key]] = str(find_file(line, folder, report).absolute())
            if not os.access(path, os.R_OK):
                report.add("changed", line, f"{path} is not readable; the broker needs this file to start")
        elif key in ("cafile", "crlfile"):
            reason = "append any intermediate certificates to certfile"
            report.add("not needed", line, f"{key}, because client certificates are not required; {reason}")
    return {"tls": files, **settings} if files else {}
