"""Turns the bytes of a user's file into text.

A file is UTF-8 unless the user names its encoding, and may begin with a byte order mark. Nothing is guessed, because
most legacy encodings accept any bytes, so that a wrong guess silently changes names.
"""

import codecs
import contextlib
from pathlib import Path
from typing import Final

from cluster.errors import ConfigError

SAVE_AS_UTF_8: Final = "save the file as UTF-8"


class EncodingError(ConfigError):
    """A file is not in its encoding, or the encoding is unknown. The message never quotes the file."""


class TextDecoder:
    """Decodes one file, chunk by chunk. Raises EncodingError if the encoding is unknown.

    Args:
        source: The file's name in errors, or "" if the caller adds it.
        encoding: The name that the user has given, or None for UTF-8.
        remedy: What an error advises.
    """

    def __init__(self, source: str, encoding: str | None = None, remedy: str = SAVE_AS_UTF_8) -> None:
        self._source = source
        self._encoding = encoding or "UTF-8"
        self._remedy = remedy
        self._is_at_start = True
        self._line_feeds = 0
        self._carriage_returns = 0
        try:
            "".encode(self._encoding)  # unlike the next call, this refuses codecs such as `hex`, which give no text
            self._decoder = codecs.getincrementaldecoder(self._encoding)()
        except (LookupError, ValueError) as error:
            raise EncodingError(f"{source}: unknown encoding {encoding!r}; {remedy}") from error
        self._is_utf_8 = codecs.lookup(self._encoding).name.startswith("utf-8")

    def decode(self, chunk: bytes, *, is_last: bool) -> str:
        """Return the text of the next chunk. Unless it is the last, it may end within a character.

        Raises:
            EncodingError: The bytes are invalid. The message has the file, the line and the remedy.
        """
        if self._is_at_start and chunk.startswith(codecs.BOM_UTF8) and not self._is_utf_8:
            raise self._error("it has the byte order mark of UTF-8, so read it without naming an encoding")
        state = self._decoder.getstate()
        try:
            text = self._decoder.decode(chunk, is_last)
        except UnicodeDecodeError as error:
            # The error's bytes end where the chunk ends, but may begin in the previous chunk.
            valid = chunk[: max(0, len(chunk) - len(error.object) + error.start)]
            self._decoder.setstate(state)
            with contextlib.suppress(UnicodeDecodeError):
                self._accept(self._decoder.decode(valid))
            raise self._error() from None
        return self._accept(text)

    def _accept(self, text: str) -> str:
        """Count the lines of decoded text, and return it without the byte order mark."""
        if self._is_at_start and text:
            self._is_at_start = False
            text = text.removeprefix("\ufeff")
            if text[:2].count("\0") == 1:  # ASCII letters in UTF-16 are valid UTF-8, with a null beside each
                raise self._error()
        self._line_feeds += text.count("\n")
        if not self._line_feeds:
            self._carriage_returns += text.count("\r")
        return text

    def _error(self, remedy: str = "") -> EncodingError:
        line = 1 + (self._line_feeds or self._carriage_returns)
        where = f"{self._source}:{line}" if self._source else f"line {line}"
        return EncodingError(f"{where}: not {self._encoding} text; {remedy or self._remedy}")


def decode_text(content: bytes, source: str, remedy: str = SAVE_AS_UTF_8) -> str:
    """Return the text of a whole UTF-8 file. Raises EncodingError."""
    return TextDecoder(source, remedy=remedy).decode(content, is_last=True)


def read_text(path: Path) -> str:
    """Return the text of a UTF-8 file, with each line ending as a line feed. Raises OSError and EncodingError."""
    return decode_text(path.read_bytes(), str(path)).replace("\r\n", "\n").replace("\r", "\n")


def decode_line(line: bytes, remedy: str = "convert the input to UTF-8") -> str:
    """Return the text of a line that is used by itself. Raises EncodingError, to which the caller adds the place."""
    try:
        return decode_text(line, "")
    except EncodingError:
        raise EncodingError(f"not UTF-8 text; {remedy}") from None
