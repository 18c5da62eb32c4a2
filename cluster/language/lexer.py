"""Splits the text of a filter or rule into tokens.

A token is (kind, value, position). The kind of a keyword or symbol is its lower-case text (`and`, `<=`). The other
kinds are `name`, `quoted` (a name in backticks), `path` (`a.*.b`), `context` (`$name`), `literal`, `time` (`1h30m`),
`end` and `error`. Errors are tokens so that the parser reports the leftmost problem first. An `error` token is followed
by a `limit` token, whose value is the exceeded limit or 0. A number's minus sign is a token of its own.

Double-quoted strings use JSON escapes. Single-quoted strings are raw, with `''` for a quote. Identifiers consist of
ASCII letters, digits and `_`, joined by dots. Other names go in backticks, where two backticks mean one.
"""

import re
from typing import Final

from cluster.errors import FilterError
from cluster.helpers.duration import WORD as DURATION_WORD
from cluster.language.limits import FilterLimits, counted_bytes
from cluster.language.tree import INTEGER_HIGHEST, INTEGER_LOWEST, Scalar, attribute_name
from cluster.language.variables import CONTEXT_NAME

Token = tuple[str, Scalar, int]
KIND: Final = 0
VALUE: Final = 1
POSITION: Final = 2

# `number`, `string` and `bool` are special only after `is`, so they remain usable as attribute names.
KEYWORDS = frozenset(
    {"and", "or", "not", "is", "in", "between", "starts_with", "ends_with", "contains", "like"}
    | {"exists", "missing", "within", "near", "true", "false", "null"}
)

_IDENTIFIER = r"[A-Za-z_][A-Za-z0-9_]*+(?:\.[A-Za-z_][A-Za-z0-9_]*+)*"
_INDICES = r"\.\*(?:\.(?:\*|[A-Za-z0-9_]+))*"
PLAIN_NAME = re.compile(_IDENTIFIER)
PLAIN_PATH = re.compile(_IDENTIFIER + _INDICES)

_TOKEN = re.compile(
    rf"""
    [ \t\r\n]*+ (?:
      ({_IDENTIFIER}(?:{_INDICES}|))                                                # 1 word or path
    | ((?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?)(?![A-Za-z0-9_.])         # 2 number
    | (<>|[<>=!]=|[<>=(),+*/-])                                                     # 3 symbol
    | "([^"\\]*+(?:\\.[^"\\]*+)*+)"                                                 # 4 string with escapes
    | '([^']*+(?:''[^']*+)*+)'                                                      # 5 raw string
    | `([^`]*+(?:``[^`]*+)*+)`                                                      # 6 quoted name
    | (\${CONTEXT_NAME.pattern})                                                    # 7 name in the context
    | ({DURATION_WORD})(?![A-Za-z0-9_.])                                            # 8 time
    | (.)                                                                           # 9 anything else
    )""",
    re.VERBOSE | re.DOTALL,
)
_WORD, _NUMBER, _SYMBOL, _STRING, _RAW_STRING, _QUOTED_NAME, _CONTEXT, _TIME = range(1, 9)  # the groups of _TOKEN
_SYNONYMS = {"=": "==", "<>": "!="}
_WORDS: dict[str, tuple[str, Scalar]] = {word: (word, word) for word in KEYWORDS}
_WORDS["true"] = ("literal", True)
_WORDS["false"] = ("literal", False)

_ESCAPE = re.compile(r"\\(?:u([0-9a-fA-F]{4})|(.))", re.DOTALL)
_ESCAPES = {'"': '"', "\\": "\\", "/": "/", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t"}

NOT_A_NUMBER = "not a number: use digits before and after the point, no leading zeros, no plus, nothing attached"
_NUMBER_START = re.compile(r"\.?[0-9]")
_INDEX_AFTER_NAME = re.compile(r"(?:(?<=[A-Za-z_])|(?<=[A-Za-z_][0-9]))\.[0-9]")
_HINTS = {
    "&": "write and",
    "|": "write or",
    "!": "write not, or != for unequal",
    "~": "write not",
    "@": "only the kittiwake command and a configuration read @FILE; here, quote the area or use kittiwake.in_zone",
    "$": "a name follows it at once, as in $limit",
    "[": "write `cells.0` for one element of a list, any(cells) or any(rx.*.rssi) for each, and in (1, 2) for values",
    "{": "pass the JSON form as an object, not as text",
}
_UNTERMINATED = {'"': "a string", "'": "a string", "`": "a name"}


def tokens_of(text: str, limits: FilterLimits, *, is_rule: bool = False) -> list[Token]:
    """Split a filter's text into tokens. Invalid text yields an `error` token, which the parser reports.

    Raises:
        FilterError: The text exceeds the size limit or is not valid Unicode.
    """
    if len(text) > limits.text_bytes or not text.isascii():
        _check_size(text, limits)
    tokens: list[Token] = []
    add = tokens.append
    for match in _TOKEN.finditer(text.rstrip(" \t\r\n")):
        group = match.lastindex  # the numbered alternative of _TOKEN that has matched
        assert group is not None
        value = match[group]
        position = match.start(group) - (_STRING <= group <= _QUOTED_NAME)  # these start at their quote
        try:
            if group == _WORD:
                word = _WORDS.get(value.lower())
                if word is not None:
                    add((word[0], word[1], position))
                elif "*" in value:
                    add(("path", _checked_name(value, limits), position))
                else:
                    add(("name", value if len(value) <= limits.name_bytes else _checked_name(value, limits), position))
            elif group == _NUMBER:
                add(("literal", _number(value), position))
            elif group == _SYMBOL:
                value = _SYNONYMS.get(value, value)
                add((value, value, position))
            elif group == _STRING:
                plain = _unescaped(value, position + 1) if "\\" in value else value
                add(("literal", plain, position))
            elif group == _RAW_STRING:
                add(("literal", value.replace("''", "'"), position))
            elif group == _QUOTED_NAME:
                add(("quoted", _checked_name(value.replace("``", "`"), limits), position))
            elif group == _CONTEXT:
                add(("context", value[1:], position))
            elif is_rule and len(value) == 1 and "0" <= value <= "9":  # a digit may touch a word, as in `5readings`
                add(("literal", int(value), position))
            elif group == _TIME:
                add(("time", value, position))
            else:
                raise FilterError(_complaint(text, position))
        except FilterError as error:
            where = position if error.position is None else error.position
            add(("error", error.reason, where))
            add(("limit", error.limit or 0, where))
            return tokens
    add(("end", "the end", len(text)))
    return tokens


def _check_size(text: str, limits: FilterLimits) -> None:
    try:
        encoded = text.encode()
    except UnicodeEncodeError as error:
        raise FilterError("a lone surrogate is not a character", position=error.start) from None
    size, fits = len(encoded), len(encoded[: limits.text_bytes].decode(errors="ignore"))
    if counted_bytes(text, limits) > limits.text_bytes:
        reason = f"the text has {size} bytes, more than {limits.text_bytes}"
        raise FilterError(reason, position=fits, limit=limits.text_bytes)


def _checked_name(name: str, limits: FilterLimits) -> str:
    attribute_name(name)
    # A character is at most four bytes in UTF-8, so short names need not be encoded to check their size.
    if len(name) * 4 > limits.name_bytes and len(name.encode()) > limits.name_bytes:
        raise FilterError(f"an attribute's name of more than {limits.name_bytes} bytes", limit=limits.name_bytes)
    return name


def _number(digits: str) -> int | float:
    if "." in digits or "e" in digits or "E" in digits:
        number = float(digits)
        if number - number != 0:  # true for an infinity
            raise FilterError("a number beyond the range of a double; NaN and infinities are refused")
        return number
    # Check the length first: int() is slow on thousands of digits, and raises ValueError beyond its own limit.
    if len(digits) > 20 or not INTEGER_LOWEST <= (integer := int(digits)) <= INTEGER_HIGHEST:
        raise FilterError("an integer must fit in 64 bits, signed or unsigned")
    return integer


def _unescaped(raw: str, position: int) -> str:
    def replace(found: re.Match[str]) -> str:
        code, letter = found.groups()
        if code is not None:
            return chr(int(code, 16))
        plain = _ESCAPES.get(letter)
        if plain is None:
            raise FilterError(
                f"\\{letter} is not an escape (JSON's are; a string in single quotes takes backslashes as they are)",
                position=position + found.start(),
            )
        return plain

    text = _ESCAPE.sub(replace, raw)
    try:
        # Join escaped surrogate pairs into one character. An unpaired surrogate fails to decode.
        return text.encode("utf-16", "surrogatepass").decode("utf-16")
    except UnicodeDecodeError:
        raise FilterError("an escape that is a lone surrogate is not a character") from None


def _complaint(text: str, position: int) -> str:
    character = text[position]
    if character in _UNTERMINATED:
        return f"{_UNTERMINATED[character]} that doesn't end (opened by {character})"
    if _INDEX_AFTER_NAME.match(text, position):
        return "a name with a list index needs backticks, as in `cells.0`"
    if _NUMBER_START.match(text, position):
        return NOT_A_NUMBER
    hint = _HINTS.get(character)
    if hint is None and character.isalpha():
        hint = "a name with characters other than ASCII letters, digits, _ and dots needs backticks"
    return f"unexpected {character!r}" + (f": {hint}" if hint else "")
