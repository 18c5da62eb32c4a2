"""Parse YAML into plain values while recording the line number of each key and value.

Unlike `yaml.safe_load`, this keeps positions for error messages and rejects duplicate keys. A path is a tuple of keys
and list indices, such as ("slo", 0, "target").

Some scalars are interpreted more intuitively than in YAML 1.1:

    010, 1e3              ten and one thousand, instead of octal and a string
    1:30, 90s, 1h 30m     a duration if the key ends in `_s` or `_ms` or is `horizon`, otherwise a string

`cluster/config/documents.py` then reads each value as its setting's type asks.

Text that was copied from a web page may keep its Markdown fence, and no-break spaces around keys and values.
"""

import re
from typing import Any, Final

import yaml

from cluster.errors import ConfigError
from cluster.helpers.text_files import decode_text
from cluster.helpers.units import ambiguity_of, unit_of

Path = tuple[str | int, ...]
FILE_BYTES: Final = 1 << 18
MERGE: Final = "tag:yaml.org,2002:merge"
"""The tag of YAML's merge key `<<`. Explicit keys override merged ones."""
NUMBERS: Final = ("tag:yaml.org,2002:int", "tag:yaml.org,2002:float")
PLAIN: Final = ("tag:yaml.org,2002:map", "tag:yaml.org,2002:seq")
SYNTAX: Final = {
    r"'\\t'": "indent with spaces instead of tabs",
    r"expected ',' or|'<stream end>'|end of stream": "close each [, { and quote, and put commas between the entries",
    r"not allowed here|<block end>|expected ':'": "write `key: value`, and indent the keys of a section equally",
}
"""What to do about the common syntax errors, by a pattern for PyYAML's message."""
NODES: Final = 20_000
"""The limit on the number of values in a document, which stops exponential alias expansion.

For a large document, the limit rises to one value per 4 bytes of text.
"""


class Lines:
    """A parsed YAML document with line numbers. `value` holds the plain dicts, lists and scalars."""

    def __init__(self, text: bytes, source: str, bytes_max: int = FILE_BYTES) -> None:
        """Parse the text. Raises ConfigError if it is too large, is not UTF-8 or YAML, or has a duplicate key."""
        self.source = source
        self.lines: dict[Path, int] = {}
        """The line number of each path, from 1. For a mapping entry, it is the line of the key."""
        self.texts: dict[Path, str] = {}
        """The source text of each unquoted scalar that was parsed as something other than a string."""
        self._values_max = self._left = max(NODES, len(text) // 4)
        if len(text) > bytes_max:
            raise ConfigError(f"{source}: {len(text)} bytes, the limit is {bytes_max}")
        decoded = decoded_yaml(text, source)
        try:
            # The C parser is four times as fast but has worse error messages, so use it only for large files.
            fast = len(text) > FILE_BYTES and yaml.__with_libyaml__
            loader = (yaml.CSafeLoader if fast else yaml.SafeLoader)(decoded)
            node = loader.get_single_node()
            self._loader = loader
            self.value: Any = None if node is None else self._plain(node, ())
        except yaml.MarkedYAMLError as error:
            mark = error.problem_mark or error.context_mark
            where = source if mark is None else f"{source}:{mark.line + 1}"
            problem = str(error.problem or error.context)
            problem = next((advice for pattern, advice in SYNTAX.items() if re.search(pattern, problem)), problem)
            raise ConfigError(f"{where}: not YAML: {_quoting_hint(decoded, mark) or problem}") from error
        except (yaml.YAMLError, RecursionError) as error:
            raise ConfigError(f"{source}: not YAML: {error}") from error
        except ValueError as error:  # for example, an invalid date
            raise ConfigError(f"{source}: {error}") from error

    def line(self, path: Path) -> int:
        """Return the line number of `path`, or of its nearest existing ancestor."""
        while path not in self.lines and path:
            path = path[:-1]
        return self.lines.get(path, 1)

    def _plain(self, node: yaml.Node, path: Path) -> Any:
        self._left -= 1
        if self._left < 0:
            raise ConfigError(f"{self.source}:{node.start_mark.line + 1}: more than {self._values_max} values")
        self.lines.setdefault(path, node.start_mark.line + 1)
        if isinstance(node, yaml.CollectionNode) and node.tag not in PLAIN:
            raise ConfigError(f"{self.source}:{node.start_mark.line + 1}: not YAML: {node.tag} is not known here")
        if isinstance(node, yaml.MappingNode):
            explicit: dict[str, Any] = {}
            merged: dict[str, Any] = {}
            for key, value in node.value:
                line = key.start_mark.line + 1
                if key.tag == MERGE:
                    parts = value.value if isinstance(value, yaml.SequenceNode) else [value]
                    for part in parts:
                        plain = self._plain(part, path)
                        if not isinstance(plain, dict):
                            raise ConfigError(f"{self.source}:{line}: << needs a mapping, or a list of them")
                        merged = {**plain, **merged}
                    continue
                if not isinstance(key, yaml.ScalarNode):
                    raise ConfigError(f"{self.source}:{line}: a key that is a list or a mapping")
                if key.value in explicit:
                    first = self.lines[(*path, key.value)]
                    raise ConfigError(f"{self.source}:{line}: {key.value} is given twice, first in line {first}")
                self.lines[(*path, key.value)] = line
                explicit[key.value] = _in_unit(key.value, self._plain(value, (*path, key.value)))
            return {**merged, **explicit}
        if isinstance(node, yaml.SequenceNode):
            return [self._plain(one, (*path, place)) for place, one in enumerate(node.value)]
        return self._scalar(node, path)

    def _scalar(self, node: yaml.Node, path: Path) -> Any:
        if not isinstance(node, yaml.ScalarNode) or node.style:  # unquoted is None, or "" with the C parser
            return self._loader.construct_object(node)
        text = node.value
        value: Any
        if re.fullmatch(r"[+-]?0\d+", text, re.ASCII):
            value = int(text)
        elif re.fullmatch(r"[+-]?\d+(\.\d*)?[eE][+-]?\d+", text, re.ASCII):
            number = float(text)
            value = int(number) if number.is_integer() else number
        elif ":" in text and node.tag in NUMBERS:  # YAML 1.1 would read 1:30 as a number in base 60
            value = text
        else:
            value = self._loader.construct_object(node)
        if not isinstance(value, str | None):
            self.texts[path] = text
        return value


def _quoting_hint(text: str, mark: yaml.Mark | None) -> str:
    """Suggest quotes if the value in the faulty line begins with, or contains, a sign that has a meaning in YAML."""
    if mark is None:
        return ""
    # The parser stops at or just after the sign, so the value is the one that ends there. This also finds it within
    # `{...}`. The start of a long line is left out, because the search takes quadratic time.
    line = "".join(text.split("\n")[mark.line : mark.line + 1])
    before = line[max(0, mark.column - 500) : mark.column + 1].rstrip()
    closed = r"""(?:\{[^{}:]*\}|\[[^][]*\]|"[^"]*"|'[^']*') *[^ ,]"""
    found = re.search(rf"([\w.-]+): +(?:[*&!%@`>|][^,]*,?|{closed}|\w[^,{{}}]*[:{{])$", before)
    if found := found or re.fullmatch(r"[\s-]*([\w.-]+): +\w.*:", before):
        return f"if the value is text, quote it: {found[1]}: '...'"
    return "if the value is text, quote it: '...'" if re.search(r"[-[,] *[*&!%@`].?$", before) else ""


def decoded_yaml(text: bytes, source: str) -> str:
    """Return a YAML file's text as it is parsed. Raises EncodingError."""
    return tidied(decode_text(text, source))


def tidied(text: str) -> str:
    """Remove a Markdown fence around the text, and replace no-break spaces that are meant as YAML's white space."""
    if fenced := re.fullmatch(r"(\s*)```(?:ya?ml)?[ \t]*(\r?\n.*\n)```\s*", text, re.DOTALL):
        text = fenced[1] + fenced[2]
    if "\xa0" not in text:
        return text
    layout = r"^[ \xa0-]*(?:[\w.-]+[ \xa0]*:[ \xa0]*)?|(?<![ \xa0])[ \xa0]+(?=\r?$)"
    return re.sub(layout, lambda found: found[0].replace("\xa0", " "), text, flags=re.MULTILINE)


def _in_unit(key: str, value: Any) -> Any:
    """Convert a duration such as `90s` or `1:30` to the unit in the key's suffix. Return other values unchanged."""
    if not isinstance(value, str) or not (key.endswith(("_s", "_ms")) or key == "horizon"):
        return value
    if ambiguity_of(key, value):  # the reader of the settings reports it
        return value
    amount = None if key.endswith("_per_s") or not (unit := unit_of(key)) else unit.read(value)
    return value if amount is None else amount
