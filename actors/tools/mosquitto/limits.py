"""Converts Mosquitto's global limits to Kittiwake settings, and reports every other global option."""

import re
from collections import defaultdict
from typing import Any, Final

from actors.tools.mosquitto.conf import Listener, number
from actors.tools.mosquitto.source import Kind, Line, Report, first_word
from cluster.config import Flow
from cluster.wire.mqtt_state import RESERVED_IDS_MAX

NUMBERS: Final = {
    "max_queued_messages": ("durable", "queue_messages"),
    "max_queued_bytes": ("durable", "queue_bytes"),
    "max_keepalive": ("mqtt", "keep_alive_s_max"),
    "sys_interval": ("mqtt", "sys_interval_s"),
}
SECONDS: Final = {"s": 1, "h": 3600, "d": 86_400, "w": 7 * 86_400, "m": 30 * 86_400, "y": 365 * 86_400}
NOT_NEEDED: Final = re.compile(
    r"log_\w+|autosave_\w+|persistence|persistence_file|connection_messages|pid_file|user|set_tcp_nodelay"
    r"|retry_interval|store_clean_interval|websockets_log_level"
)
"""Options about Mosquitto's own process, log and database file."""
ADVICE: Final = {
    "connection": "bridges are not converted; run `kittiwake link` to the other broker instead",
    "persistence_location": "retained messages and sessions are not copied; Kittiwake stores its own in data_directory",
    "max_packet_size": "max_packet_size: Kittiwake's limit follows from client_limits.frame_bytes",
    "message_size_limit": "message_size_limit: Kittiwake's limit follows from client_limits.frame_bytes",
    "include_dir": "Mosquitto ignores include_dir in an included file",
}

type Sections = dict[str, dict[str, Any]]


def convert_limits(options: list[Line], listeners: list[Listener], report: Report) -> Sections:
    """Return the settings that correspond to the global options, by configuration section."""
    sections: Sections = defaultdict(dict)
    for line in options:
        key = line.key
        if key in NUMBERS:
            _set_number(sections, line, report)
        elif key == "max_inflight_messages":
            sections["mqtt"]["in_flight_messages"] = _in_flight(line, report)
        elif key == "persistent_client_expiration":
            seconds = _seconds(line)
            sections["durable"] |= {"expires_s_max": seconds}
        elif NOT_NEEDED.fullmatch(key):
            report.add("not needed", line, key)
        elif re.fullmatch(r"[\w.]{1,64}", key):
            report.add("not converted", line, ADVICE.get(key, f"{key} has no equivalent"))
        else:
            report.add("not converted", line, "the line is not an option")
    lines = [found for one in listeners if (found := one.options.get("max_connections")) and number(found) > 0]
    if lines and len(lines) == len(listeners):  # one unlimited listener leaves the total unlimited
        sections["client_limits"]["connections"] = sum(map(number, lines))
    for line in lines if len(listeners) > 1 else ():
        kind: Kind = "changed" if "client_limits" in sections else "not converted"
        report.add(kind, line, "max_connections: client_limits.connections is one limit for all listeners")
    return sections


def _set_number(sections: Sections, line: Line, report: Report) -> None:
    (section, key), value = NUMBERS[line.key], number(line)
    if value > 0:
        sections[section][key] = min(value, 65_535) if line.key == "max_keepalive" else value
        if section == "durable" and value > getattr(Flow(), key):
            sections["flow"][key] = value  # the queue of a connected client
    elif line.key != "max_keepalive":
        reason = f"{section}.{key} must be positive, and keeps its default"
        report.add("not converted", line, f"{line.key} {value}: {reason}")


def _in_flight(line: Line, report: Report) -> int:
    if 0 < (value := number(line)) <= RESERVED_IDS_MAX:  # 0 means unlimited
        return value
    report.add("changed", line, f"{line.key} {value}: mqtt.in_flight_messages is at most {RESERVED_IDS_MAX}")
    return RESERVED_IDS_MAX


def _seconds(line: Line) -> int:
    found = re.fullmatch(r"([1-9][0-9]{0,8})([shdwmy])", first_word(line.value)[0])
    if found is None:
        raise line.error(f"{line.key} needs a number followed by h, d, w, m or y")
    return int(found[1]) * SECONDS[found[2]]
