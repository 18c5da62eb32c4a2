"""Parses Mosquitto's ACL file, and selects the rules that apply to one user.

Mosquitto checks a topic in this order, and the first match decides: the user's `topic deny` lines, the user's other
`topic` lines, the `pattern deny` lines, and the other `pattern` lines. So `pattern deny` does not restrict a `topic`
line. The `topic` lines before the first `user` line apply only to anonymous clients.
"""

import re
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from actors.tools.mosquitto.source import Line, Report, first_word, without_comment
from actors.tools.mosquitto.topic_filters import Grant, Levels
from cluster.mqtt.reasons import ViolationError
from cluster.mqtt.topics import check_topic_filter, is_topic
from cluster.users.template import CLIENT, USER, quoted

ACCESS: Final = ("read", "write", "readwrite", "deny")


class AclEntry(NamedTuple):
    line: Line
    access: str
    topic: str


@dataclass
class Acl:
    anonymous: list[AclEntry] = field(default_factory=list)
    users: dict[str, list[AclEntry]] = field(default_factory=dict)
    user_lines: dict[str, Line] = field(default_factory=dict)
    patterns: list[AclEntry] = field(default_factory=list)

    def grants(self, user: str | None, access: str, *, client_is_user: bool = False) -> list[Grant]:
        """Return the ACL entries that allow a user to `read` or `write` topics, each with the denials that override it.

        Args:
            user: None for an anonymous client, and "" for any user who has no section in the file.
            client_is_user: Whether `use_username_as_clientid` is set, which makes `%c` the user name.
        """
        rules = self.anonymous if user is None else self.users.get(user, [])
        own = [(rule, tuple(quoted(rule.topic).split("/"))) for rule in rules]
        # An anonymous client gets no pattern with %u, and a name with a wildcard gets no pattern at all.
        patterns = [
            (rule, _pattern_levels(rule.topic, user or "", client_is_user))
            for rule in self.patterns
            if ("%u" not in rule.topic if user is None else "+" not in user and "#" not in user)
        ]
        grants: list[Grant] = []
        denied: tuple[Levels, ...] = ()
        for group in (own, patterns):  # below, `access in rule.access` is also true for "readwrite"
            denied += tuple(levels for rule, levels in group if rule.access == "deny")
            grants += [Grant(rule.line, levels, denied) for rule, levels in group if access in rule.access]
        return grants


def _pattern_levels(topic: str, user: str, client_is_user: bool) -> Levels:
    name = quoted(user) if "/" in user else USER  # a placeholder must stand for exactly one level
    texts = {"%u": name, "%c": name if client_is_user else CLIENT}
    return tuple("".join(texts.get(part) or quoted(part) for part in re.split("(%[uc])", topic)).split("/"))


def parse_acl(lines: list[Line], report: Report) -> Acl:
    """Parse the lines of an ACL file.

    Raises:
        ConfigError: A line is malformed, and skipping the line could grant more than its author intended. Mosquitto
            does not start with such a file either.
    """
    acl = Acl()
    rules = acl.anonymous
    for line in lines:
        if line.key == "user" and line.value:
            rules = acl.users.setdefault(line.value, [])
            acl.user_lines.setdefault(line.value, line)
        elif line.key not in ("topic", "pattern") or not line.value:
            raise line.error("expected `user NAME`, `topic [ACCESS] TOPIC` or `pattern [ACCESS] TOPIC`")
        elif (rule := _rule(line, report)) is not None:
            (rules if line.key == "topic" else acl.patterns).append(rule)
    return acl


def _rule(line: Line, report: Report) -> AclEntry | None:
    # A valid topic filter has no text after a `#`, so such text is a comment.
    access, topic = first_word(line.value)
    if access in ACCESS and topic:
        topic = without_comment(topic)
    elif without_comment(line.value) == access:
        access, topic = "readwrite", access
    if access not in ACCESS:
        raise line.error(f"{access!r} is not one of {', '.join(ACCESS)}; a topic with spaces needs one of these first")
    try:
        check_topic_filter(topic)
    except ViolationError as error:
        if access == "deny":
            raise line.error(f"{topic!r}: {error}") from error
        report.add("not converted", line, f"{topic!r}: {error}")
        return None
    if not is_topic(topic.replace("+", "x").replace("#", "x")):
        report.add("not converted", line, f"{topic!r} matches no topic: it has control characters")
        return None
    return AclEntry(line, access, topic)
