"""Parses mosquitto.conf and its included files into listeners and global options."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from actors.tools.mosquitto.source import Line, Report, find_file, first_word, read_lines, without_comment

DEFAULT_PORT: Final = 1883
PLUGINS: Final = ("plugin", "auth_plugin", "global_plugin", "plugin_load", "plugin_use")
SECURITY: Final = frozenset(("acl_file", "allow_anonymous", "clientid_prefixes", "password_file", *PLUGINS))
"""Options that apply to one listener if `per_listener_settings` is true, and otherwise to all listeners."""
PER_LISTENER: Final = frozenset(
    """accept_protocol_versions bind_interface cafile capath certfile ciphers ciphers_tls1.3 crlfile dhparamfile
    disable_client_cert_date_checks enable_proxy_protocol http_dir keyfile listener_allow_anonymous
    listener_auto_id_prefix max_connections max_qos max_topic_alias max_topic_alias_broker maximum_qos mount_point
    protocol proxy_protocol_v2_require_tls psk_hint require_certificate socket_domain tls_engine tls_engine_kpass_sha1
    tls_keyform tls_version use_identity_as_username use_subject_as_username use_username_as_clientid
    websockets_origin""".split()  # noqa: SIM905
)
BRIDGE: Final = frozenset(
    """address addresses cleansession clientid idle_timeout keepalive_interval local_cleansession local_clientid
    local_password local_username notification_topic notifications notifications_local_only password remote_clientid
    remote_password remote_username restart_timeout round_robin start_type threshold topic try_private
    username""".split()  # noqa: SIM905
)
SINGLE: Final = ("acl_file", "password_file")  # options that a listener may have only once

Options = dict[str, Line]


@dataclass
class Listener:
    line: Line
    port: int = DEFAULT_PORT
    host: str = ""
    """The bind address, or "" for all interfaces. With port 0, the path of a Unix socket."""
    options: Options = field(default_factory=dict)
    """The listener's own options, and the global security options that apply to the listener."""
    is_implicit: bool = False
    """Whether this is the loopback listener that Mosquitto opens if no listener is configured."""

    @property
    def has_plugin(self) -> bool:
        return any(key in self.options for key in PLUGINS)

    @property
    def allows_anonymous(self) -> bool:
        line = self.options.get("listener_allow_anonymous") or self.options.get("allow_anonymous")
        return self.is_implicit if line is None else flag(line)

    def is_set(self, key: str) -> bool:
        return key in self.options and flag(self.options[key])


@dataclass
class Conf:
    folder: Path
    listeners: list[Listener]
    options: list[Line]
    """The global options in file order, without the security options."""


def flag(line: Line) -> bool:
    word = first_word(line.value)[0].lower()
    if word not in ("true", "false", "1", "0"):
        raise line.error(f"{line.key} is true or false")
    return word in ("true", "1")


def number(line: Line) -> int:
    word = first_word(line.value)[0]
    if not (word.isascii() and word.removeprefix("-").isdigit() and len(word) < 20):
        raise line.error(f"{line.key} needs a whole number")
    return int(word)


def read_conf(path: Path, report: Report) -> Conf:
    """Parse a configuration file. Raises ConfigError if a file is unreadable or a listener is malformed."""
    parser = _Parser(path, report)
    parser.parse(read_lines(path), is_main=True)
    return parser.finish()


class _Parser:
    def __init__(self, path: Path, report: Report) -> None:
        self._report = report
        self._conf = Conf(path.parent, [], [])
        self._default = Listener(Line(path, 1, ""))
        """The listener that `port`, `bind_address` and the options before a file's first `listener` line configure."""
        self._has_default = False  # whether `port` or `bind_address` has occurred
        self._is_per_listener = False
        self._security: list[tuple[Listener, Line]] = []  # each security option, with the listener that it follows

    def parse(self, lines: list[Line], *, is_main: bool) -> None:
        current, in_bridge = self._default, False  # as in Mosquitto, each file starts at the default listener
        for line in lines:
            key = line.key
            if key == "listener":
                current = Listener(line, _port(line), first_word(without_comment(line.value))[1])
                self._conf.listeners.append(current)
            elif key in ("port", "bind_address"):
                self._set_default(line)
            elif key == "include_dir" and is_main:
                self._include(line)
            elif key == "per_listener_settings":
                self._is_per_listener = flag(line)
            elif key in SECURITY:
                self._security.append((current, line))
            elif key in PER_LISTENER:
                current.options[key] = line
            elif not (in_bridge and (key in BRIDGE or key.startswith("bridge_"))):  # a bridge is reported only once
                in_bridge = in_bridge or key == "connection"
                self._conf.options.append(line)

    def _set_default(self, line: Line) -> None:
        if line.key == "port":
            self._default.port = _port(line)
        else:
            self._default.host = first_word(line.value)[0]
        self._default.line, self._has_default = line, True

    def _include(self, line: Line) -> None:
        folder = find_file(line, self._conf.folder, self._report)
        try:
            files = [path for path in folder.iterdir() if path.name.endswith(".conf") and not path.is_dir()]
        except OSError as error:
            raise line.error(f"{folder}: {error.strerror}") from error
        for path in sorted(files, key=lambda path: [(one.lower(), one) for one in path.name]):
            self.parse(read_lines(path, line), is_main=False)

    def finish(self) -> Conf:
        listeners, default = self._conf.listeners, self._default
        if not listeners and not self._has_default:
            default.host, default.is_implicit = "127.0.0.1", True
        if self._has_default or not listeners:
            listeners.insert(0, default)
        for current, line in self._security:
            if line.key in PLUGINS:
                self._report.add("not converted", line, "plugins are not supported; their users and rules are missing")
            is_own = self._is_per_listener and line.key not in ("global_plugin", "clientid_prefixes")
            for listener in [current] if is_own else listeners:
                if line.key in SINGLE and (former := listener.options.get(line.key)) is not None:
                    raise line.error(f"{line.key} is set already at {former.place}")
                listener.options[line.key] = line
        if listeners[0] is not default:
            for line in default.options.values():
                self._report.add("not converted", line, f"{line.key} does not follow a `listener` line in its file")
        return self._conf


def _port(line: Line) -> int:
    port = number(line)
    if not 0 <= port <= 65535:
        raise line.error(f"{port} is not a port")
    return port
