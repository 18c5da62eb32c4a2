"""Converts a Mosquitto set-up to the text of a configuration file and a users file, and validates both texts."""

from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import yaml

from actors.tools.mosquitto.conf import read_conf
from actors.tools.mosquitto.limits import convert_limits
from actors.tools.mosquitto.listeners import Converted, convert_listeners
from actors.tools.mosquitto.source import Report, first_word
from actors.tools.mosquitto.users import LONG_ACL_LIMITS, UserConverter
from cluster.config import USERS_FILE, Config, config_from
from cluster.errors import ConfigError
from cluster.users.document import UsersDocument, users_from
from cluster.users.editing import STANDARD_ROLES, flow_yaml

CONFIG_FILE: Final = "broker.yaml"
HEADER: Final = "# Written by `kittiwake import mosquitto`.\n"


class Conversion(NamedTuple):
    files: dict[str, str]
    """The text of each new file, by file name."""
    config: Config
    users: UsersDocument | None
    report: Report


def convert(path: Path) -> Conversion:
    """Convert mosquitto.conf and the files that it names. Raises ConfigError if no safe conversion exists."""
    report = Report()
    conf = read_conf(path, report)
    listeners = convert_listeners(conf.listeners, conf.folder, report)
    if not listeners:
        raise ConfigError("\n".join(["no listener can be converted:", *report.of("not converted")]))
    users = UserConverter(listeners, conf.folder, report).convert()
    document: dict[str, Any] = {"name": "imported", "data_directory": "data"}
    files = {}
    if users is not None:
        document["users"] = USERS_FILE
        files[USERS_FILE] = _users_text(users)
        users = users_from(files[USERS_FILE].encode(), f"the converted {USERS_FILE}", Path())
    sections = convert_limits(conf.options, [one.source for one in listeners], report)
    document["mqtt"] = {
        "listeners": [one.settings | _insecure(one, users is not None, report) for one in listeners],
        **_origins(listeners, users, report),
        **sections.pop("mqtt", {}),
    }
    document |= sections
    if users is not None and any(role.limits == LONG_ACL_LIMITS for role in users.roles.values()):
        document["filters"] = {"conjunctions": LONG_ACL_LIMITS.conjunctions}
    config = config_from(document, f"the converted {CONFIG_FILE}")
    files[CONFIG_FILE] = HEADER + yaml.safe_dump(document, sort_keys=False, allow_unicode=True, width=1000)
    return Conversion(files, config, users, report)


def _insecure(listener: Converted, has_users: bool, report: Report) -> dict[str, Any]:
    """Return the `insecure` setting that a public listener needs if it has no TLS or no users."""
    if not listener.is_public:
        return {}
    if "tls" in listener.settings:
        return {} if has_users else {"insecure": "no-users"}
    what = "passwords and messages" if has_users else "messages"
    report.add("unsafe", listener.source.line, f"{listener.name} sends {what} over the network without TLS")
    return {"insecure": "no-tls" if has_users else True}


def _origins(listeners: list[Converted], users: UsersDocument | None, report: Report) -> dict[str, Any]:
    """Return the `mqtt.origins` setting, which lists the web origins that may connect over WebSocket.

    Mosquitto accepts any origin by default. That is carried over only if all clients need a password, since it is
    unsafe otherwise.
    """
    web = [one.source for one in listeners if one.name.startswith("ws")]
    if lines := [line for one in web if (line := one.options.get("websockets_origin"))]:
        for line in lines:
            report.add("changed", line, "mqtt.origins applies to all listeners, and has each listener's last origin")
        return {"origins": [first_word(line.value)[0] for line in lines]}
    if users is not None and users.certificates is None and not any(user.anonymous for user in users.users.values()):
        return {"origins": ["*"]} if web else {}
    for one in web:
        reason = "web pages from other hosts can connect only if mqtt.origins lists them"
        report.add("changed", one.options["protocol"], reason)
    return {}


def _users_text(users: UsersDocument) -> str:
    lines = [STANDARD_ROLES]
    for name, role in users.roles.items():
        lines.append(f"  {flow_yaml(name)}:")
        lines += [f"    publish: {_filter_yaml(role.publish)}", f"    receive: {_filter_yaml(role.receive)}"]
        lines.append(f"    limits: {flow_yaml(msgspec.to_builtins(role.limits))}")
    if users.certificates is not None:
        lines.append(f"certificates: {flow_yaml(msgspec.to_builtins(users.certificates))}")
    lines.append("users:")
    lines += [f"  {flow_yaml(name)}: {flow_yaml(msgspec.to_builtins(user))}" for name, user in users.users.items()]
    return HEADER + "\n".join(lines) + "\n"


def _filter_yaml(text: str) -> str:
    """Format a filter as a YAML block scalar, unless it is one word or has characters that need escaping."""
    lines = text.split("\n")
    if not all(line.isprintable() for line in lines):
        return str(yaml.safe_dump(text, default_style='"', width=1 << 30)).rstrip("\n")
    return "\n      ".join(["|-", *lines]) if " " in text else text
