"""The log of every long-running process: timestamped text or JSON on stderr, with summaries in place of repeats.

Modules log through `logging` as usual. A process calls `start_logging` once, and a command runs in `logging_to_stderr`.
Writes to stderr do not block, because each server guards its streams (`streams.py`).
"""

import contextlib
import functools
import getpass
import json
import logging
import os
import re
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator

from cluster.config.logs import LogSettings
from cluster.helpers.timestamps import iso_text

PERIOD_S = 30.0
EQUAL_LINES, SIMILAR_LINES = 3, 20
"""How many equal lines, and how many that differ only in numbers and quoted names, are written per period."""
TRACKED_LINES = 2000
"""Maximum number of different lines that are counted per period. Further lines are written without being counted."""
AUDIT = {"is_audit": True}
"""The `extra` of an entry that records a user's change, and is therefore never left to a summary."""
CONTINUATION = "  | "
"""Starts each further line of a text entry, so that quoted input cannot pass for an entry."""

_ENTRY = re.compile(rf'\d{{4}}-\d\d-\d\dT[\d:.]+Z [A-Z]+ |\{{"time": "|{re.escape(CONTINUATION)}')
_COLOUR = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")
_CONTROL = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029]")
_SLICE = re.compile(r"(connection_point|access_point|matcher|exit_point) \d+")
_VARIABLE = re.compile(r"""\d+|(?<!\w)'[^']{0,300}'|"[^"]{0,300}\"""")

type _Line = tuple[str, int, str]
"""The logger's name, the level and the message."""

log = logging.getLogger("kittiwake")


class Info(str):
    """A message about normal operation. `report` logs it as information instead of as a warning."""

    __slots__ = ()


def report(line: str) -> None:
    """Log a message for the operator. This is the callback that a broker's components get from the command."""
    log.log(logging.INFO if isinstance(line, Info) else logging.WARNING, "%s", line)


def announce(text: str) -> None:
    """Print a line of a command's startup summary, at any log level: as it is, or as an entry of a JSON log."""
    handler = _installed()
    if handler is not None and handler.is_json:
        handler.write(logging.LogRecord(log.name, logging.INFO, "", 0, text, None, None))
    else:
        _print(text)


def forward(line: str, source: str) -> None:
    """Write another process's line of output. A line that is not a log entry yet becomes a warning from `source`."""
    if _ENTRY.match(line):
        _print(line)
    elif line.strip():
        log.warning("%s: %s", source, line)


@functools.cache
def account() -> str:
    """Return `USER@HOST` for the log of changes. Under `sudo`, the calling user's name follows."""
    try:
        import pwd  # Unix only; unlike `getpass`, it does not take the name from environment variables

        user = pwd.getpwuid(os.getuid()).pw_name
    except ImportError:  # Windows
        user = getpass.getuser()
    except KeyError:  # a container's user may have no name
        user = f"uid {os.getuid()}"
    sudo = f" (sudo by {caller})" if (caller := os.environ.get("SUDO_USER")) else ""
    return f"{user}@{socket.gethostname()}{sudo}"


def timestamp(seconds: float) -> str:
    """Format a Unix time for the log, such as `2026-03-01T09:30:00.250Z`."""
    return iso_text(round(seconds * 1e6), "milliseconds")


def _print(line: str) -> None:
    with contextlib.suppress(OSError, ValueError):  # a closed stderr must not stop the broker
        sys.stderr.write(f"{line}\n")
        sys.stderr.flush()


class LogHandler(logging.Handler):
    """Formats and writes log entries, and summarises repeated ones at the end of each period.

    Args:
        process: The name of this process, such as `matcher 0`; "" for the command's own.
        is_shared: Whether the process hosts several slices. An entry that begins with a slice's name is that slice's.
    """

    def __init__(self, settings: LogSettings, process: str = "", *, is_shared: bool = False) -> None:
        super().__init__()
        self.is_json = settings.format == "json"
        self._process = process
        self._is_shared = is_shared
        self._host = socket.gethostname()
        self._begun_s = time.monotonic()
        self._equal: Counter[_Line] = Counter()  # the lines written in this period
        self._similar: Counter[_Line] = Counter()  # the same by pattern: without numbers and quoted names
        self._omitted: dict[tuple[_Line, bool], tuple[int, str]] = {}
        """The number of omitted lines and the last message, by line or pattern and whether the lines are equal."""
        self._timer: threading.Timer | None = None

    def emit(self, record: logging.LogRecord) -> None:
        try:
            if time.monotonic() - self._begun_s >= PERIOD_S:
                self.end_period()
            if record.levelno <= logging.DEBUG or hasattr(record, "is_audit") or not self._omits(record):
                self.write(record)
        except Exception:  # like every handler, do not fail the caller
            self.handleError(record)

    def _omits(self, record: logging.LogRecord) -> bool:
        """Count an entry, and return whether it is left to the summary."""
        message = record.getMessage()
        line = record.name, record.levelno, message
        pattern = record.name, record.levelno, _VARIABLE.sub("", message)
        is_equal = self._equal[line] >= EQUAL_LINES
        if not is_equal and self._similar[pattern] < SIMILAR_LINES:
            if line in self._equal or len(self._equal) < TRACKED_LINES:
                self._equal[line] += 1
                self._similar[pattern] += 1
            return False
        key = (line if is_equal else pattern), is_equal
        self._omitted[key] = self._omitted.get(key, (0, ""))[0] + 1, message
        if self._timer is None:
            self._timer = threading.Timer(self._begun_s + PERIOD_S - time.monotonic(), self.end_period)
            self._timer.daemon = True
            self._timer.start()
        return True

    def end_period(self) -> None:
        """Write the summaries and start a new period. A line that is still repeating stays summarised."""
        assert self.lock is not None
        with self.lock:
            if self._timer is not None:
                self._timer.cancel()
            omitted, self._omitted, self._timer = self._omitted, {}, None
            took_s, self._begun_s = max(1.0, time.monotonic() - self._begun_s), time.monotonic()
            self._equal = Counter({line: EQUAL_LINES for line, is_equal in omitted if is_equal})
            self._similar.clear()
            for ((name, level, _), is_equal), (count, message) in omitted.items():
                kind = "repeats" if is_equal else "similar lines"
                summary = f"{message} [{kind} omitted in the last {took_s:.0f} s: {count}]"
                self.write(logging.LogRecord(name, level, "", 0, summary, None, None), count)

    def close(self) -> None:
        self.end_period()
        super().close()

    def write(self, record: logging.LogRecord, omitted: int = 0) -> None:
        """Write an entry without counting it. `omitted` is the number of entries that it stands for."""
        when, message = timestamp(record.created), _COLOUR.sub("", record.getMessage())
        trace = logging.Formatter().formatException(record.exc_info) if record.exc_info else ""
        process = named[0] if self._is_shared and (named := _SLICE.match(message)) else self._process
        if self.is_json:
            entry = {"time": when, "level": record.levelname.lower(), "logger": record.name, "message": message}
            origin = {"process": process or "main", "pid": record.process, "host": self._host}
            optional = {key: value for key, value in (("exception", trace), ("omitted", omitted)) if value}
            _print(json.dumps(entry | origin | optional))
            return
        if process and not message.startswith(process):
            message = f"{process}: {message}"
        text = _CONTROL.sub("?", f"{message}\n{trace}".rstrip()).replace("\n", f"\n{CONTINUATION}")
        _print(f"{when} {record.levelname} {record.name}: {text}")


def _installed() -> LogHandler | None:
    return next((one for one in logging.root.handlers if isinstance(one, LogHandler)), None)


def start_logging(settings: LogSettings, process: str = "", *, is_shared: bool = False) -> None:
    """Send this process's log and Python's warnings to stderr. Libraries log nothing below a warning."""
    stop_logging()
    level = logging.getLevelNamesMapping()[settings.level.upper()]
    handler = LogHandler(settings, process, is_shared=is_shared)
    handler.setLevel(level)
    logging.root.addHandler(handler)
    log.setLevel(level)
    logging.captureWarnings(True)


def write_summaries() -> None:
    """Write the pending summaries now, because the process is about to be killed."""
    if (handler := _installed()) is not None:
        handler.end_period()


def stop_logging() -> None:
    """Write the pending summaries, and undo `start_logging`."""
    if (handler := _installed()) is not None:
        logging.root.removeHandler(handler)
        handler.close()
        log.setLevel(logging.NOTSET)
        logging.captureWarnings(False)


@contextlib.contextmanager
def logging_to_stderr(settings: LogSettings) -> Iterator[None]:
    """Write the log of a command's own process within the block."""
    start_logging(settings)
    try:
        yield
    finally:
        stop_logging()
