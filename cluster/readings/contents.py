"""Reads the text of a file or pipe: plain or gzipped.

`first_part` returns a sample for format detection: up to SAMPLE_BYTES of a file, or up to PIPE_BYTES of a pipe (less if
the pipe is idle for PIPE_SILENCE_S). `blocks` then streams the whole text in blocks of complete lines.
"""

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

from cluster.readings.source import DAMAGED, ReadingsDecoder, ReadingsError, open_binary, size_bytes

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
_LINE_END = re.compile(r"\r\n|\r|\n")


class Contents:
    """The contents of a file or pipe; the path `-` is standard input. A pipe can be read only once.

    Args:
        encoding: None for UTF-8.

    Raises:
        ReadingsError: The path cannot be opened.
    """

    def __init__(self, path: str | Path, encoding: str | None) -> None:
        self.path = Path(path)
        self._encoding = encoding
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

    def first_part(self) -> str:
        """Return the initial text, for format detection. For a pipe, it may end in the middle of a line.

        Raises:
            ReadingsError: The data is not text in the encoding, or is a ZIP file such as an Excel workbook.
        """
        sample = self._first_bytes()
        if sample.startswith(_ZIP):
            raise ReadingsError("this is a workbook or another ZIP file; save the sheet as CSV")
        text = self._decoder().decode(sample, is_last=False)
        if len(sample) >= SAMPLE_BYTES and (end := max(text.rfind("\n"), text.rfind("\r")) + 1):
            return text[:end]  # drop the truncated last line
        return text

    def _decoder(self) -> ReadingsDecoder:
        return ReadingsDecoder(self.name if str(self.path) == STDIN else self.path, self._encoding)

    def _first_bytes(self) -> bytes:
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
        text = self.first_part()
        sample._sample, sample._encoding = text[: text.rfind("\n") + 1 or None].encode(), None
        return sample

    def blocks(self) -> Blocks:
        """Stream the whole text from the beginning. Raises ReadingsError for a pipe that has already been read."""
        if not self.pipe:
            contents, disk = open_binary(self.path)
            return Blocks(contents, disk, self._size, self._decoder())
        if self._unread_pipe is None:
            raise ReadingsError(f"{self.name}: a pipe can be read once")
        contents, self._unread_pipe = self._unread_pipe, None
        return Blocks(contents, None, self._size, self._decoder(), self._sample)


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

    Iteration raises ReadingsError at the first block that is not in the encoding.
    """

    def __init__(
        self, contents: IO[bytes], disk: IO[bytes] | None, size: int, decoder: ReadingsDecoder, sample: bytes = b""
    ) -> None:
        self.too_long: set[int] = set()
        """The 1-based numbers of the lines so far that exceed LINE_BYTES_MAX. Each is yielded as an empty line."""
        self._contents = contents
        self._raw_file = disk
        self._size = size
        self._sample = sample
        self._decoder = decoder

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
            text = self._decoder.decode(chunk, is_last=not chunk)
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
    return len(line.encode()) > LINE_BYTES_MAX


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
