"""Records the autoscaler's input metrics (signals) in a size-limited folder of Parquet files, and reads them back.

A Parquet file is readable only once its footer is written, so the recorder writes many small, immutable files, each
atomically. A crash loses at most `rotate_s` of signals. The oldest files are deleted when the total exceeds
`bytes_max`.

Recordings are in time order, but the system clock can jump. Signals with an implausible time
(`cluster/helpers/clock.py`) are skipped, and a new file starts afterwards. A clock that is ahead for a minute thus
loses only that minute, not everything until real time catches up.
"""

import io
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import pyarrow as pa
from pyarrow import parquet

from autoscaler.inputs.recording import SCHEMA, RecordingError, Row, check_schema, intervals_of, rows_of, table_of
from autoscaler.inputs.signals import Signals
from cluster.helpers.clock import SLACK_S, SteadyClock
from cluster.helpers.files import replace_file

ROTATE_S: Final = 300.0
BYTES_MAX: Final = 256 << 20
ROWS_MAX: Final = 50_000
"""Maximum rows buffered in memory. Reaching it writes a file early."""

BATCH: Final = 10_000
PREFIX: Final = "signals-"


class Recorder:
    """Records the autoscaler's input metrics in a folder, created if needed. `add` and `close` raise OSError."""

    def __init__(self, folder: Path | str, *, rotate_s: float = ROTATE_S, bytes_max: int = BYTES_MAX) -> None:
        self.folder = Path(folder)
        self._rotate_s = rotate_s
        self._bytes_max = bytes_max
        self._rows: list[Row] = []
        self._first_s: float | None = None  # the time of the first buffered sample
        self._last_s = float("-inf")
        self._clock: SteadyClock | None = None

    def add(self, at_s: float, signals: Signals) -> None:
        """Buffer one sample of the metrics, and write the buffer to a file when it is full or old enough.

        A sample with an implausible or repeated timestamp is dropped.
        """
        if self._clock is None:
            self._clock = SteadyClock(at_s - signals.interval_s)
        if self._clock.read(at_s, signals.interval_s) != at_s:  # the system clock has jumped
            self.flush()
            return
        if 0 <= self._last_s - at_s <= SLACK_S:
            return
        self._last_s = at_s
        if self._first_s is None:
            self._first_s = at_s
        self._rows += rows_of(at_s, signals)
        if at_s - self._first_s >= self._rotate_s or len(self._rows) >= ROWS_MAX:
            self.flush()

    def flush(self) -> None:
        if not self._rows or self._first_s is None:
            return
        name = f"{PREFIX}{int(self._first_s * 1000):015}.parquet"
        rows, self._rows, self._first_s = self._rows, [], None
        self.folder.mkdir(parents=True, exist_ok=True)
        write(self.folder / name, rows)
        self._enforce_size_limit(name)

    close = flush

    def _enforce_size_limit(self, newest: str) -> None:
        """Delete files until the total fits `bytes_max`: first those dated in the future, then the oldest."""
        own = self.folder.glob(f"{PREFIX}{'[0-9]' * 15}.parquet")
        files = sorted(own, key=lambda path: (path.name <= newest, path.name))
        sizes = {path: path.stat().st_size for path in files}
        total = sum(sizes.values())
        for path in files[:-1]:
            if total <= self._bytes_max:
                break
            with suppress(FileNotFoundError):
                path.unlink()
            total -= sizes[path]


def write(path: Path, rows: Iterable[Row]) -> None:
    """Write the rows to a Parquet file atomically."""
    content = io.BytesIO()
    parquet.write_table(table_of(rows), content, compression="zstd")
    replace_file(path, content.getvalue(), mode=0o666)


class Recording:
    """Reads recorded autoscaler metrics from a Parquet file or folder. Raises RecordingError if they are unreadable."""

    def __init__(self, path: Path | str) -> None:
        self.path = Path(path)
        self.files: Sequence[Path] = (self.path,)
        if self.path.is_dir():
            self.files = sorted(self.path.glob("*.parquet"))
            if not self.files:
                raise RecordingError(f"{path} has no Parquet file in it")
        for file in self.files:
            try:
                check_schema(parquet.read_schema(file), str(file))
            except (OSError, pa.ArrowException) as error:
                raise RecordingError(f"{file} cannot be read: {error}") from error

    def __iter__(self) -> Iterator[tuple[float, Signals]]:
        """Yield (Unix seconds, load metrics) for each recorded interval, in time order.

        If the clock was set back between two files, the overlapping intervals of the later file are skipped.
        """
        last_s = float("-inf")
        for file in self.files:
            for at_s, signals in intervals_of(self._rows(file), str(file)):
                if at_s > last_s:
                    last_s = at_s
                    yield at_s, signals

    def _rows(self, file: Path) -> Iterator[Row]:
        try:
            with parquet.ParquetFile(file) as reader:
                for batch in reader.iter_batches(BATCH, columns=SCHEMA.names):
                    yield from batch.to_pylist()
        except (OSError, pa.ArrowException) as error:
            raise RecordingError(f"{file} cannot be read: {error}") from error
