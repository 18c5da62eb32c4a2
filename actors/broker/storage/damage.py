"""Keeps damaged files, and reports them for the health verdict.

A report is a file `NAME.damaged-N` in the data directory, which has the damaged content if there was any, and its
description in `NAME.damaged-N.txt`. Any process can therefore report, a report survives restarts, and the operator
clears it by deleting the file.
"""

import contextlib
import functools
import itertools
import logging
import time
import zlib
from pathlib import Path

from actors.broker.storage.commit_records import (
    delete_records,
    read_record,
    record_content,
    record_path,
    recorded_files,
)
from cluster.health.verdict import OUTBOX_RECENT_S, Fault, damage_fault
from cluster.helpers.files import exists, stamp_of, sync_folder

_MARK = ".damaged-"
_PLAIN_FILES = {
    "dead-letters-*.jsonl": "its dead letters can no longer be listed or resent",
    "dead-letters-*.jsonl.1": "its dead letters can no longer be listed or resent",
    "autoscaler.json": "the autoscaler's mode and pause are lost",
    "privacy.salt": "hashed keys differ from the earlier ones",
    "ngsi.key": "earlier NGSI subscriptions, registered phones and acknowledgements of alarms cannot be read",
}
"""The files other than databases that have commit records, and the effect of their damage."""

log = logging.getLogger("kittiwake")


def _start_report(directory: Path, name: str, text: str) -> Path:
    """Log and store a report's text, and return the report's unused path."""
    paths = (directory / f"{name}{_MARK}{number}" for number in itertools.count(1))  # a clock may repeat its times
    report = next(one for one in paths if not exists(one) and not exists(Path(f"{one}-wal")))
    log.error("%s; see %s", text, report)
    with contextlib.suppress(OSError):  # on a full disk, the name alone reports it
        Path(f"{report}.txt").write_text(f"{text}\n", encoding="utf-8")
    return report


def _description(report: Path) -> str:
    with contextlib.suppress(OSError):
        return Path(f"{report}.txt").read_text(encoding="utf-8", errors="replace").strip()
    return ""


def set_aside(path: Path, text: str) -> str:
    """Turn a damaged or missing file or folder into a report, and return a message about it. Raises OSError."""
    report = _start_report(path.parent, path.name, text)
    for suffix in ("-wal", "-journal", ""):  # the journals first, or a crash would leave them to the new database
        with contextlib.suppress(FileNotFoundError):
            Path(f"{path}{suffix}").rename(f"{report}{suffix}")
    report.touch(0o600)
    sync_folder(path.parent)
    return f"{text}; see {report}"


def report_damage(directory: Path, path: Path | str, text: str) -> Path | None:
    """Report a file without moving it, and return the report if it is new. `text` continues after the path."""
    name, text = Path(path).name, f"{path} {text}"
    with contextlib.suppress(OSError):  # the log has it
        if not any(one.name.startswith(name) and _description(one) in (text, "") for one in damaged_files(directory)):
            (report := _start_report(directory, name, text)).touch(0o600)
            sync_folder(directory)
            return report
    return None


def withdraw_reports(directory: Path, name: str) -> None:
    """Delete the reports about a file that is sound again. Raises OSError."""
    for path in directory.glob(f"{name}{_MARK}*"):
        path.unlink(missing_ok=True)


def plain_files(directory: Path) -> list[Path]:
    """Return the existing or recorded files that `read_checked` covers."""
    return sorted({path for one in _PLAIN_FILES for path in (*directory.glob(one), *recorded_files(directory, one))})


def read_checked(path: Path, *, is_owner: bool = True) -> bytes | None:
    """Return a plain file's content, or None if it is missing or damaged, and report damage. Raises OSError.

    An altered key is reported but returned: a new one is no better, and the operator may have put the right one back.

    Args:
        is_owner: Whether no other process writes the file. Its owner moves it aside, or else renews its record.
    """
    record, content = read_record(path), None
    with contextlib.suppress(FileNotFoundError):
        content = path.read_bytes()
    if record and zlib.crc32((content or b"")[: record.position]) != record.identity:
        if read_record(path) != record:  # its owner has just replaced it
            return read_checked(path, is_owner=is_owner)
        effect = next((text for pattern, text in _PLAIN_FILES.items() if path.match(pattern)), "its data are lost")
        text = f"was damaged (it is {'missing' if content is None else 'altered or cut short'}); {effect}"
        is_whole_key = path.suffix in (".key", ".salt") and len((content or b"").strip(b"\0")) >= record.position
        if not is_whole_key:
            content = None
        if is_owner and content is None:
            set_aside(path, f"{path.name} {text}")
            delete_records(path)
        else:
            report_damage(path.parent, path.name, text)
    if is_owner and content:
        record_content(path, content)
    return content


def damaged_files(directory: Path) -> list[Path]:
    """Return the recent reports in a data directory."""
    reports = []
    for path in sorted(directory.glob(f"*{_MARK}*[0-9]")):
        with contextlib.suppress(OSError):
            if abs(time.time() - path.stat().st_mtime) < OUTBOX_RECENT_S:
                reports.append(path)
    return reports


@functools.lru_cache
def _check_once(path: Path, *_stamps: object) -> None:
    """Check a file once for each of its versions. The stamps (time, size, inode) serve only as the cache's key."""
    with contextlib.suppress(OSError):
        read_checked(path, is_owner=False)


def storage_faults(directory: Path) -> list[Fault]:
    """Return the verdict on a running broker's files."""
    for path in plain_files(directory):
        # A record is written after its file, so only a file that is newer or shorter than its record is read.
        record, recorded, stamp = read_record(path), stamp_of(record_path(path)), stamp_of(path)
        if record and recorded:
            (written_ns, size, _), (recorded_ns, _, _) = stamp or (0, 0, 0), recorded
            if stamp is None or written_ns > recorded_ns or size < record.position:
                _check_once(path, stamp, recorded)
    return [damage_fault(one, _description(one)) for one in damaged_files(directory)]
