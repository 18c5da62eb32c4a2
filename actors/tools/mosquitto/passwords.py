"""Parses Mosquitto's password file, which has one `NAME:HASH` per line."""

from typing import NamedTuple

from actors.tools.mosquitto.source import BLANKS, Line, Report, without_comment
from cluster.users.names import user_name_error
from cluster.users.secrets import parse_secret


class Password(NamedTuple):
    line: Line
    hashed: str


def parse_passwords(lines: list[Line], report: Report) -> dict[str, Password]:
    """Return the usable password hashes by user name. As in Mosquitto, the last line for a name applies."""
    passwords: dict[str, Password] = {}
    for line in lines:
        name, colon, rest = line.text.partition(":")
        name, hashed = name.strip(BLANKS), without_comment(rest.partition(":")[0]).strip(BLANKS)
        if colon and (former := passwords.pop(name, None)) is not None:
            report.add("not converted", former.line, f"line {line.number} replaces user {name!r}")
        if not colon:
            report.add("not converted", line, "the line is not NAME:HASH")
        elif reason := user_name_error(name):
            report.add("not converted", line, f"user {name[:64]!r}: {reason}")
        elif reason := _hash_error(hashed):
            advice = "add the user with `kittiwake user add NAME --role ROLE --password`"
            report.add("not converted", line, f"user {name!r}: {reason}; {advice}")
        else:
            passwords[name] = Password(line, hashed)
    return passwords


def _hash_error(hashed: str) -> str:
    if not hashed.startswith(("$6$", "$7$")) or " " in hashed:
        return "the password is not a $6$ or $7$ hash"
    try:
        parse_secret(hashed)
    except ValueError as error:
        return str(error)
    return ""
