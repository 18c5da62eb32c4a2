"""Reads Mosquitto's text files into numbered lines, and collects the remarks about those lines."""

import re
from pathlib import Path
from typing import Final, Literal, NamedTuple

from cluster.errors import ConfigError
from cluster.helpers.files import exists
from cluster.helpers.text_files import decode_text

BLANKS: Final = " \t\f\v"
"""The white space that Mosquitto trims. Other Unicode spaces belong to the name or topic."""

Kind = Literal["not converted", "changed", "unsafe", "not needed"]
KINDS: Final[tuple[Kind, ...]] = ("not converted", "changed", "unsafe", "not needed")


class Line(NamedTuple):
    """A line that is neither empty nor a comment, without surrounding white space."""

    file: Path
    number: int
    text: str

    @property
    def place(self) -> str:
        return f"{self.file}:{self.number}"

    @property
    def key(self) -> str:
        return first_word(self.text)[0]

    @property
    def value(self) -> str:
        return first_word(self.text)[1]

    def error(self, reason: str) -> ConfigError:
        return ConfigError(f"{self.place}: {reason}")


class Report:
    """Remarks about source lines. A remark never quotes a password or a hash."""

    def __init__(self) -> None:
        self._remarks: dict[tuple[Kind, Path, int, str], None] = {}

    def add(self, kind: Kind, line: Line, text: str) -> None:
        self._remarks[kind, line.file, line.number, text] = None

    def of(self, kind: Kind) -> list[str]:
        """Return the remarks of one kind as `file:line: text`, ordered by file and line."""
        remarks = sorted(one for one in self._remarks if one[0] == kind)
        return [f"{file}:{number}: {text}" for _, file, number, text in remarks]


def first_word(text: str) -> tuple[str, str]:
    """Split text into its first word and the rest."""
    word, *rest = re.split(f"[{BLANKS}]+", text, maxsplit=1)
    return word, "".join(rest)


def without_comment(text: str) -> str:
    """Remove a trailing ` # comment`."""
    return re.sub(f"[{BLANKS}]+#.+", "", text)


def read_lines(path: Path, named_by: Line | None = None) -> list[Line]:
    """Read a UTF-8 file with any line endings. Raises ConfigError."""
    try:
        text = decode_text(path.read_bytes(), str(path))
    except (OSError, ValueError) as error:
        reason = f"{path}: {getattr(error, 'strerror', None) or error}"
        raise (ConfigError(reason) if named_by is None else named_by.error(reason)) from error
    texts = (one.strip(BLANKS) for one in re.split(r"\r*\n|\r", text))
    return [Line(path, number, one) for number, one in enumerate(texts, 1) if one and not one.startswith("#")]


def find_file(line: Line, folder: Path, report: Report) -> Path:
    """Return the file or directory that a line names, which may not exist.

    A relative path is tried below `folder`, which holds mosquitto.conf, and then below the working directory. If the
    path does not exist, as with paths inside a container, its trailing parts are tried below `folder`.
    """
    text = without_comment(line.value)
    if not text or "\0" in text:
        raise line.error(f"{line.key} needs a path")
    given = Path(text)
    for path in (folder / line.value, folder / given, given):
        if _exists(path):
            return path
    parts = [part for part in re.split(r"[/\\]", text.strip("\"'")) if part]
    for start in range(len(parts)):
        if _exists(path := folder.joinpath(*parts[start:])):
            report.add("changed", line, f"{text} does not exist, so {path} is used")
            return path
    return folder / given


def _exists(path: Path) -> bool:
    try:
        return exists(path)
    except PermissionError:
        return True  # reading the file reports the error, which is safer than choosing another file
    except OSError:
        return False
