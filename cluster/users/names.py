"""The rules for user and role names, and the client ids that belong to a user.

A user owns the client ids `NAME` and `NAME/...`, so a stored session's client id identifies its user. Firmware may
dictate a user name that contains a slash, so `/` and `%` in the name are percent-encoded inside a client id.
"""

import re
from collections.abc import Mapping
from typing import Final

from cluster.config.ngsi import SERVER_CLIENT_ID
from cluster.config.sinks import SESSION_PREFIX, Sink, sink_of
from cluster.wire.groups import MARK, group_of
from cluster.wire.results import ACKNOWLEDGER, PUBLISHER_PREFIX, SHARED_PREFIX

NAME: Final = re.compile(r"[A-Za-z0-9._@:|-]{1,64}")
"""Role names, and the user names that are sent to the external user directory."""
NAME_RULE: Final = "a name has 1 to 64 letters, digits, dots, hyphens, _, @, : and |"
USER_NAME_BYTES: Final = 256
INTERNAL_USER: Final = "kittiwake"
"""The user of the cluster's own clients, such as an edge's uplink. It has all rights, and is in no users file."""
RESERVED_NAMES: Final = ("condition", "link", INTERNAL_USER)
"""User names reserved for the cluster's own publications."""
LINK_SOURCE_PREFIX: Final = "link/to/"
"""How the client id of a link at its source begins, after the user's name."""
HTTP_PREFIX: Final = "http-"
"""How the client ids with which the HTTP API acts for its callers begin, after the user's name."""
_MAY_BE_INTERNAL: Final = re.compile(
    "|".join(map(re.escape, (PUBLISHER_PREFIX, SESSION_PREFIX, MARK, "link/", f"{INTERNAL_USER}/")))
)


def user_name_error(name: str) -> str:
    """Return why the users file cannot contain this user name, or "" if the name is valid."""
    if not name.isprintable() or not 1 <= len(name.encode()) <= USER_NAME_BYTES:
        return f"a user name has 1 to {USER_NAME_BYTES} bytes of printable text"
    return "this name is reserved for the cluster" if name in RESERVED_NAMES else ""


def unlisted_name_error(name: str) -> str:
    """Return why a certificate or a token cannot admit this name without an entry in the users file, or "".

    A role puts the name into topics, where `ana/x` would be among the topics of `ana`.
    """
    if error := user_name_error(name):
        return error
    return "" if is_topic_level(name) else "a name that is not in the users file must be without /, + and #"


def is_topic_level(text: str) -> bool:
    """Return whether the text is exactly one MQTT topic level, without wildcards."""
    return bool(text) and not any(character in text for character in "/+#")


def prefix_of(user: str) -> str:
    """Return the user name, escaped for use as a prefix.

    It is the first segment of the user's client ids, private keys and condition names.
    """
    return user.replace("%", "%25").replace("/", "%2F")


def owner_of(client_id: str) -> str:
    """Return the name of the user who owns a client id."""
    if client_id == ACKNOWLEDGER:
        return INTERNAL_USER
    return client_id.partition("/")[0].replace("%2F", "/").replace("%25", "%")


def sharer_of(client_id: str) -> str:
    """Return whose share of a pool (`cluster/quota.py`) a client draws from. That is usually its user.

    Conditions share one, and shared rules another, because any subscriber can start a shared rule. The NGSI server's
    queues have a share for each NGSI user, whom the part of their name before the dot stands for.
    """
    if client_id.startswith(PUBLISHER_PREFIX):
        return PUBLISHER_PREFIX + SHARED_PREFIX * client_id.startswith(SHARED_PREFIX, len(PUBLISHER_PREFIX))
    if client_id.startswith(SERVER_CLIENT_ID) and "." in client_id:
        return client_id.partition(".")[0]
    return owner_of(client_id)


def holds_backlog(client_id: str) -> bool:
    """Return whether the client is a sink or a link, which can hold what it has received for days.

    It is disconnected when its permission to receive changes, so that the new permission applies to its backlog too.
    """
    return client_name(client_id).startswith((SESSION_PREFIX, LINK_SOURCE_PREFIX))


def service_of(client_id: str) -> str:
    """Return `condition`, `sink`, `group`, `link` or `cluster` for an internal session, and "" for any other."""
    if not _MAY_BE_INTERNAL.search(client_id):  # the usual case, which a bulk deletion tests for each session
        return ""
    name = client_name(client_id)
    if client_id.startswith(PUBLISHER_PREFIX):
        return "condition"
    if name.startswith(SESSION_PREFIX):
        return "sink"
    if group_of(client_id):
        return "group"
    if name.startswith((LINK_SOURCE_PREFIX, "link/from/")):
        return "link"
    return "cluster" if client_id.startswith(f"{INTERNAL_USER}/") else ""


def configured_sink(client_id: str, sinks: Mapping[str, Sink]) -> Sink | None:
    """Return the sink that has this client id, or None. Any user can choose an id that only resembles a sink's."""
    sink = sinks.get(sink_of(client_id) or "")
    return sink if sink is not None and client_id.startswith(f"{prefix_of(sink.user or INTERNAL_USER)}/") else None


def is_http_client(client_id: str) -> bool:
    return (client_name(client_id) or client_id).startswith(HTTP_PREFIX)


def client_name(client_id: str) -> str:
    """Return a client id without its user prefix. For an MQTT client, the result is the id from its CONNECT packet."""
    return client_id.partition("/")[2]
