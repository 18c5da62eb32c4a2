"""Reads the text of a file or pipe: plain or gzipped, in UTF-8, UTF-16 or Windows-1252.

`first_part` returns a sample for format detection: up to SAMPLE_BYTES of a file, or up to PIPE_BYTES of a pipe (less if
the pipe is idle for PIPE_SILENCE_S). `blocks` then streams the whole text in blocks of complete lines.
"""

import codecs
import copy
import gzip
import io
import re
import select
import stat
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final, Self, cast

from cluster.readings.source import DAMAGED, ReadingsError, open_binary, size_bytes

LINE_BYTES_MAX = 1 << 20
"""Longer lines are rejected without being buffered. This equals the default frame size limit."""

SAMPLE_BYTES: Final = 8 << 20
"""Uncompressed bytes sampled to detect a file's format (under a second of work). Later mismatches are reported."""

PIPE_BYTES: Final = 1 << 20
PIPE_SILENCE_S: Final = 1.0

BLOCK_BYTES: Final = 1 << 15

STDIN: Final = "-"

_GZIP = b"\x1f\x8b"
_ZIP = b"PK\x03\x04"
_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # test before UTF-16, whose byte order mark is a prefix of this one
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_LINE_END = re.compile(r"\r\n|\r|\n")
_WESTERN = re.compile(r"[A-Za-z\d\s\"'(/.,;\t|-][À-ÖØ-öø-þŒœŠšŽžŸ]{1,2}(?![À-þ])|[°µ²³·¹ºª€£§«»¿¡–—‘’“”…½¼¾±×\xa0]")
"""Matches the non-ASCII characters of Western European text: one or two letters in a word, or a common symbol."""


class Contents:
    """The contents of a file or pipe; the path `-` is standard input. A pipe can be read only once.

    Raises:
        ReadingsError: The path cannot be opened.
    """

    def __init__(self, path: str | Path) -> None:
        self.path = Path(path)
        self.name = "stdin" if str(path) == STDIN else self.path.name
        self.pipe = str(path) == STDIN or _is_pipe(self.path)
        self._unread_pipe: IO[bytes] | None = None  # a pipe's stream, until `blocks` takes it
        self._sample = b""  # the sample that was already read from a pipe
        self._size = 1
        if self.pipe:
            self._open_pipe()
        else:
            self._size = size_bytes(self.path)

    def _open_pipe(self) -> None:
        try:
            raw = sys.stdin.buffer if str(self.path) == STDIN else self.path.open("rb")
        except OSError as error:
            raise ReadingsError(f"{self.path}: {error.strerror or error}") from error
        peek = getattr(raw, "peek", None)
        if peek is not None and peek(2)[:2] == _GZIP:
            raw = cast("IO[bytes]", gzip.GzipFile(fileobj=raw))
        self._unread_pipe = raw
        sample = bytearray()
        try:
            while len(sample) < PIPE_BYTES and (chunk := _read(raw, PIPE_BYTES - len(sample))):
                sample += chunk
                # A table's header alone shows neither its types nor its times.
                if sample.count(b"\n") > (b"{" not in sample) and _silent(raw):
                    break
        except DAMAGED:
            pass  # reported later, when the contents are read
        self._sample = bytes(sample)

    def first_part(self) -> bytes:
        """Return the initial bytes used for format detection. They may end in the middle of a line or character."""
        if self.pipe:
            return self._sample
        contents, disk = open_binary(self.path)
        sample = bytearray()
        with disk, contents:
            try:
                while len(sample) < SAMPLE_BYTES and (chunk := _read(contents, SAMPLE_BYTES - len(sample))):
                    sample += chunk
            except DAMAGED as error:
                if b"\n" not in sample:
                    raise ReadingsError(f"{self.path}: damaged: {error}") from error
        return bytes(sample)

    def sample(self) -> Contents:
        """Return the complete lines of a pipe's first part as contents of their own. The pipe stays unread."""
        sample = copy.copy(self)
        sample._unread_pipe = io.BytesIO()
        sample._sample = self._sample[: self._sample.rfind(b"\n") + 1 or None]
        return sample

    def blocks(self, encoding: str) -> Blocks:
        """Stream the whole text from the beginning. Raises ReadingsError for a pipe that has already been read."""
        if not self.pipe:
            contents, disk = open_binary(self.path)
            return Blocks(contents, disk, self._size, encoding)
        if self._unread_pipe is None:
            raise ReadingsError(f"{self.name}: a pipe can be read once")
        contents, self._unread_pipe = self._unread_pipe, None
        return Blocks(contents, None, self._size, encoding, self._sample)


class TextSource:
    """The part that the readers of CSV and JSON Lines share."""

    _contents: Contents

    @property
    def once(self) -> bool:
        """Whether the source is a pipe, which can be read only once."""
        return self._contents.pipe

    def sample(self) -> Self:
        """Return a source of the readings in a pipe's first part, which leaves the pipe unread."""
        sample = copy.copy(self)
        sample._contents = self._contents.sample()
        return sample


class Blocks:
    """An iterator over decoded text in blocks of complete lines. Use it as a context manager.

    Invalid UTF-8 bytes become lone surrogates, so attribute validation rejects them later.
    """

    def __init__(
        self, contents: IO[bytes], disk: IO[bytes] | None, size: int, encoding: str, sample: bytes = b""
    ) -> None:
        self.too_long: set[int] = set()
        """The 1-based numbers of the lines so far that exceed LINE_BYTES_MAX. Each is yielded as an empty line."""
        self._contents = contents
        self._raw_file = disk
        self._size = size
        self._sample = sample
        self._decoder = codecs.getincrementaldecoder(encoding)(
            "surrogateescape" if encoding.startswith("utf-8") else "replace"
        )

    def __enter__(self) -> Blocks:
        return self

    def __exit__(self, *_: object) -> None:
        self._contents.close()
        if self._raw_file is not None:
            self._raw_file.close()

    @property
    def fraction(self) -> float:
        """The fraction of the file read so far, from 0 to 1. Always 0 for a pipe."""
        return 0.0 if self._raw_file is None or self._raw_file.closed else min(1.0, self._raw_file.tell() / self._size)

    def __iter__(self) -> Iterator[str]:
        """Yield text blocks that end at a line break, except perhaps the last. Errors from a corrupt file propagate."""
        pieces: list[str] = []  # fragments of the current, incomplete line
        length = 0
        skipping = False  # the current line is too long, so discard the rest of it
        line = 1  # number of the current line
        for chunk in self._chunks():
            text = self._decoder.decode(chunk, not chunk)
            # A final CR does not count as a line break, because it may be half of a CRLF.
            after_break = text.rfind("\n") + 1 or text.rfind("\r", 0, max(0, len(text) - 1)) + 1
            end = after_break if chunk else len(text)  # an empty chunk ends the file, and so the last line
            if chunk and not end:
                length += len(text)
                skipping = skipping or length > LINE_BYTES_MAX
                if skipping:
                    pieces.clear()
                else:
                    pieces.append(text)
                continue
            complete = text[:end]
            if skipping or _is_too_long(pieces, complete):
                self.too_long.add(line)
                line_end = _LINE_END.search(complete)
                pieces, complete = [], "\n" + (complete[line_end.end() :] if line_end else "")
            block = "".join((*pieces, complete))
            if block:
                yield block
                line += block.count("\n") or block.count("\r")
            pieces, length, skipping = [text[end:]], len(text) - end, False

    def _chunks(self) -> Iterator[bytes]:
        if self._sample:
            yield self._sample
        while chunk := _read(self._contents, BLOCK_BYTES):
            yield chunk
        yield b""


def _is_too_long(pieces: list[str], head: str) -> bool:
    """Return whether the line that starts with `pieces` and ends within `head` exceeds LINE_BYTES_MAX."""
    if sum(map(len, pieces)) + len(head) <= LINE_BYTES_MAX // 4:  # a character is at most 4 bytes in UTF-8
        return False
    end = _LINE_END.search(head)
    line = "".join((*pieces, head[: end.end()] if end else head))
    return len(line.encode("utf-8", "surrogatepass")) > LINE_BYTES_MAX


def encoding_of(sample: bytes) -> str:
    """Detect a text's encoding from its first bytes, by byte order mark or by content. The default is UTF-8.

    Windows-1252 is chosen only if the sample has no UTF-8 sequences and its non-ASCII bytes look Western European.

    Raises:
        ReadingsError: The data is a ZIP file, such as an Excel workbook.
    """
    if sample.startswith(_ZIP):
        raise ReadingsError("this is a workbook or another ZIP file; save the sheet as CSV")
    for mark, encoding in _BYTE_ORDER_MARKS:
        if sample.startswith(mark):
            return encoding
    if len(sample) >= 4 and b"\0" in sample[:4]:
        if sample[0] and not sample[1]:
            return "utf-16-le"
        if sample[1] and not sample[0]:
            return "utf-16-be"
    try:
        codecs.getincrementaldecoder("utf-8")().decode(sample)
        return "utf-8"
    except UnicodeDecodeError:
        pass
    if re.search(rb"[\xc3-\xf4][\x80-\xbf]", sample):  # partly valid UTF-8: assume that only some lines are corrupt
        return "utf-8"
    try:
        text = sample.decode("cp1252")
    except UnicodeDecodeError:
        return "utf-8"
    non_ascii = len(re.findall(r"[^\0-\x7f]", text))
    western = sum(len(re.findall(r"[^\0-\x7f]", match[0])) for match in _WESTERN.finditer(text))
    return "cp1252" if western == non_ascii and "\xff" not in text else "utf-8"


def blocks_of(text: str) -> Iterator[str]:
    """Split a text into blocks of complete lines, because `lines_of` needs four times its input's size in memory."""
    start = 0
    while start < len(text):
        end = text.find("\n", start + BLOCK_BYTES) + 1 or len(text)
        yield text[start:end]
        start = end


def lines_of(block: str) -> io.StringIO:
    """Return an iterator over a block's lines, including their endings (LF, CRLF or CR)."""
    return io.StringIO(block, newline="")


def _read(stream: IO[bytes], size: int) -> bytes:
    """Read up to `size` available bytes, blocking until there is at least one. Return b"" at the end of the stream."""
    read = getattr(stream, "read1", stream.read)
    return cast("bytes", read(size))


def _is_pipe(path: Path) -> bool:
    try:
        mode = path.stat().st_mode
    except OSError:
        return False
    return not stat.S_ISREG(mode) and not stat.S_ISDIR(mode)


def _silent(stream: IO[bytes]) -> bool:
    """Return whether no data arrives within PIPE_SILENCE_S. A stream that does not support `select` gives False."""
    try:
        return not select.select([stream.fileno()], [], [], PIPE_SILENCE_S)[0]
    except OSError, ValueError:
        return False
