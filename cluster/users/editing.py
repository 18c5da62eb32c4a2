"""Edit users in the users file while leaving all other text unchanged.

People also edit the file by hand, so comments, order and formatting are preserved. A user is written on one line, and
comments inside a multi-line entry move above it. Each result is parsed again, and rejected if anything else changed,
for example through a YAML alias.

PyYAML represents a mapping as a list of (key node, value node) pairs. Its *flow style* is the form `{a: 1, b: 2}`.
"""

import json
import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec
import yaml

from cluster.errors import ConfigError
from cluster.helpers.yaml_lines import Lines, tidied
from cluster.users.document import FILE_BYTES, User
from cluster.users.template import OWN_TOPICS

STANDARD_ROLES: Final = """\
roles:
  operator: {publish: all, receive: all, define: all, past: all}
  publisher: {publish: all, receive: none}
  subscriber: {publish: none, receive: all}"""
_SENSOR_TOPICS: Final = 'topic matches "air/{user}/#" or missing topic'
_TRUCK_TOPICS: Final = 'topic matches "trucks/{user}/#" or missing topic'
NEW_FILE: Final = f"""\
# Who may use this broker, and for what. `kittiwake user` adds and changes users; roles are written here.
# A change holds as soon as the file is saved.
{STANDARD_ROLES}
  # For `kittiwake edge`, which has the topics below its user's name (its `prefix`), and for `kittiwake link`:
  edge:
    publish: {OWN_TOPICS}
    receive: topic starts_with "{{user}}/"
    carry: true
    interest: filter
  link: {{publish: all, receive: none, carry: true, interest: filter}}
  # A permission can be a filter, in which {{user}} is the user's name:
  # sensor: {{set: {{station: "{{user}}"}}, publish: 'kind == "air" and ({_SENSOR_TOPICS})'}}
  # {{user.customer}} is an attribute of the user, from `kittiwake user set` or `kittiwake user import`:
  # truck: {{set: {{truck: "{{user}}", customer: "{{user.customer}}"}}, publish: '{_TRUCK_TOPICS}'}}
  # customer: {{receive: 'customer == "{{user.customer}}"', past: 31d}}
  # district-3: {{publish: none, receive: district == 3 and public == true}}
users:
"""

PLAIN: Final = re.compile("[A-Za-z_][A-Za-z0-9_.-]*")
"""Matches strings that need no quotes in YAML, unless they are in WORDS."""
WORDS: Final = frozenset(("true", "false", "yes", "no", "on", "off", "null", "y", "n"))
LOADER: Final[Any] = yaml.CSafeLoader if yaml.__with_libyaml__ else yaml.SafeLoader

type Parsed = dict[str, Any] | list[Any] | tuple[str, str] | None
"""A YAML value without its formatting. A scalar is a (tag, text) pair."""


def entry_of(user: User) -> str:
    """Format a user as one line of YAML, such as `{role: sensor, secrets: ["sha256:..."]}`."""
    return flow_yaml(msgspec.to_builtins(user))


def names_in(text: str, source: str) -> tuple[list[str], list[str]]:
    """Return the role names and the user names, in file order. Raises ConfigError for invalid YAML."""
    found = Lines(text.encode(), source, FILE_BYTES).value
    parts = [found.get(key) if isinstance(found, dict) else None for key in ("roles", "users")]
    roles, users = (list(part) if isinstance(part, dict) else [] for part in parts)
    return roles, users


def with_user(text: str, name: str, user: User, source: str) -> str:
    """Return the file's text with the user replaced or appended. `source` is the file name for error messages.

    Raises:
        ConfigError: The text is invalid YAML, or the entry cannot be changed without affecting others.
    """
    return with_users(text, {name: user}, source)


def with_users(text: str, changed: Mapping[str, User], source: str) -> str:
    """Replace or append one or more users, in time linear in the size of the result. Raises like `with_user`."""
    entries = {name: entry_of(user) for name, user in changed.items()}
    root = _parse(text := tidied(text), source)
    users_pair = _users(root, source)
    users = {} if users_pair is None else _plain(users_pair[1]) or {}
    assert isinstance(users, dict), "users are a mapping"
    lines = [f"{_scalar(name)}: {entry}" for name, entry in entries.items() if name not in users]
    if root is None:
        after = _with_line(text, len(text), f"users:\n{_indented(lines, 2)}")
    elif users_pair is None:
        block = f"users:\n{_indented(lines, _column(root) + 2)}"
        after = _inserted(text, root, [f"users: {{{', '.join(lines)}}}" if root.flow_style else block])
    elif not users:
        after = _fill_empty_users(text, root, users_pair, lines)
    else:
        after = _replaced(_inserted(text, users_pair[1], lines) if lines else text, users_pair[1], entries)
    expected = users | {name: _plain(yaml.compose(entry, Loader=LOADER)) for name, entry in entries.items()}
    return _checked(after, root, expected, source, next(iter(changed)))


def without_user(text: str, name: str, source: str) -> str:
    """Return the file's text with an existing user removed. Raises ConfigError like `with_user`."""
    root = _parse(text := tidied(text), source)
    users_pair = _users(root, source)
    assert users_pair is not None, f"{name} is no user"
    pairs = users_pair[1].value
    place = next(place for place, (key, _) in enumerate(pairs) if key.value == name)
    key, value = pairs[place]
    begin, end = key.start_mark.index, _end(value)
    if not users_pair[1].flow_style:
        begin = text.rfind("\n", 0, begin) + 1
        end = _line_end(text, end)
    elif place + 1 < len(pairs):
        end = pairs[place + 1][0].start_mark.index
    elif place:
        begin = _end(pairs[place - 1][1])
    expected = {other.value: _plain(one) for other, one in pairs if other.value != name}
    return _checked(text[:begin] + text[end:], root, expected, source, name)


def _parse(text: str, source: str) -> Any:
    """Return the root YAML node, or None for an empty document. Raises ConfigError."""
    if "*" in text:
        Lines(text.encode(), source, FILE_BYTES)  # rejects exponential alias expansion
    try:
        return yaml.compose(text, Loader=LOADER)
    except yaml.YAMLError as error:
        Lines(text.encode(), source, FILE_BYTES)  # raises a clearer error
        raise ConfigError(f"{source}: not YAML: {error}") from error


def _users(root: Any, source: str) -> Any:
    """Return the key and value nodes of `users`, or None if the key is missing."""
    if root is None:
        return None
    if not isinstance(root, yaml.MappingNode):
        raise ConfigError(f"{source}:1: not a file with roles and users")
    pair = _find(root, "users")
    if pair is not None and not isinstance(pair[1], yaml.MappingNode) and _plain(pair[1]) is not None:
        raise ConfigError(f"{source}:{pair[0].start_mark.line + 1}: users: no mapping; each user has a name as its key")
    return pair


def _find(node: Any, name: str) -> Any:
    return next((pair for pair in node.value if pair[0].value == name), None)


def _fill_empty_users(text: str, root: Any, former: Any, lines: list[str]) -> str:
    key, value = former
    begin, end = key.end_mark.index, _end(value)
    if root.flow_style:
        return f"{text[:begin]}: {{{', '.join(lines)}}}{text[end:]}"
    without = f"{text[:begin]}:{text[end:]}"
    return _with_line(without, begin + 1, _indented(lines, _column(root) + 2))


def _indented(lines: list[str], column: int) -> str:
    return "\n".join(" " * column + line for line in lines)


def _inserted(text: str, node: Any, lines: list[str]) -> str:
    end = _end(node.value[-1][1])
    if node.flow_style:
        return f"{text[:end]}, {', '.join(lines)}{text[end:]}"
    return _with_line(text, end, _indented(lines, _column(node)))


def _replaced(text: str, node: Any, entries: Mapping[str, str]) -> str:
    """Replace the YAML values of the keys in `entries`. Comments inside a replaced value move above its key."""
    parts, done = [], 0
    for key, value in node.value:
        if not isinstance(key.value, str) or key.value not in entries:
            continue
        begin = key.end_mark.index
        end = _end(value)
        if end < begin:  # an alias, whose node is located earlier in the file
            alias = re.compile(r"\s*:\s*\*[^\s,}]+").match(text, begin)
            end = begin if alias is None else alias.end()
        above = text.rfind("\n", done, key.start_mark.index) + 1 or done
        comments = [f"{' ' * key.start_mark.column}{comment}\n" for comment in _comments(text[begin:end])]
        parts += [text[done:above], *comments, text[above:begin], f": {entries[key.value]}"]
        done = end
    return "".join(parts) + text[done:]


def _comments(part: str) -> list[str]:
    """Return the comments in a YAML fragment that starts right after a key."""
    if "#" not in part:
        return []
    gaps, last = [], 0
    whole = f"key{part}"
    for token in yaml.scan(whole, Loader=LOADER):
        start, end = token.start_mark, token.end_mark
        assert start is not None, "the scanner marks every token"
        assert end is not None
        if start.index > last:
            gaps.append(whole[last : start.index])
        last = max(last, end.index)
    return [line[line.index("#") :].rstrip() for gap in gaps for line in gap.splitlines() if "#" in line]


def _with_line(text: str, place: int, line: str) -> str:
    """Insert one or more lines after the line that contains the offset `place`."""
    newline = "\r\n" if "\r\n" in text else "\n"
    end = _line_end(text, place)
    before = text[:end]
    if before and not before.endswith("\n"):
        before += newline
    return before + line.replace("\n", newline) + newline + text[end:]


def _line_end(text: str, place: int) -> int:
    """Return the offset of the first line that starts after `place`."""
    return text.find("\n", place) + 1 or len(text)


def _end(node: Any) -> int:
    """Return the end offset of a node, excluding trailing comments and blank lines."""
    while isinstance(node, yaml.CollectionNode) and not node.flow_style and node.value:
        last = node.value[-1]
        node = last[1] if isinstance(last, tuple) else last
    index: int = node.end_mark.index
    return index


def _column(node: Any) -> int:
    column: int = node.value[0][0].start_mark.column if node.value else node.start_mark.column
    return column


def _checked(after: str, root: Any, wanted: dict[str, Parsed], source: str, name: str) -> str:
    """Return the edited text if it has exactly the wanted users and no other change. Otherwise raise ConfigError."""
    before = {} if root is None else _plain(root)
    assert isinstance(before, dict), "the root is a mapping"
    try:
        found = _plain(yaml.compose(after, Loader=LOADER))
    except yaml.YAMLError:
        found = None
    if isinstance(found, dict) and {**found, "users": found.get("users") or {}} == {**before, "users": wanted}:
        return after
    users = None if root is None else _find(root, "users")
    pair = None if users is None else _find(users[1], name)
    line = 1 if users is None else (pair or users)[0].start_mark.line + 1
    raise ConfigError(f"{source}:{line}: users.{name}: this part can only be changed by hand, as others refer to it")


def _plain(node: Any) -> Parsed:
    if isinstance(node, yaml.MappingNode):
        return {key.value if isinstance(key.value, str) else str(key): _plain(value) for key, value in node.value}
    if isinstance(node, yaml.SequenceNode):
        return [_plain(one) for one in node.value]
    if node is None or node.tag.endswith(":null"):
        return None
    return node.tag, node.value


def flow_yaml(value: Any) -> str:
    """Format a value as YAML on one line. Strings must be printable."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_scalar(key)}: {flow_yaml(one)}" for key, one in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(flow_yaml, value)) + "]"
    return _scalar(value) if isinstance(value, str) else json.dumps(value)


def _scalar(text: str) -> str:
    plain = PLAIN.fullmatch(text) is not None and text.lower() not in WORDS
    return text if plain else json.dumps(text, ensure_ascii=False)
