"""The temporary folder of a private Ray instance, which holds its sockets and logs and is closed to other users.

It is not in the data directory: the processes must be able to log that its disk is full or hangs, its path may be too
long for a socket, and its file system may have no sockets at all.

The launcher locks the folder. That keeps `systemd-tmpfiles` out, and marks the folder as in use for later starts.
"""

import contextlib
import fcntl
import logging
import os
import shutil
import tempfile
from pathlib import Path

from cluster.helpers.files import exists

PREFIX = "kittiwake-ray-"
RAY, SESSION = "ray", "session"
"""The subfolder for Ray, which opens it to all users, and the name of the session in it. Ray's own name is long."""
LOGS = Path(RAY, SESSION, "logs")
SOCKETS = tuple(Path(RAY, SESSION, "sockets", name) for name in ("raylet", "plasma_store"))
PARENT_BYTES = 47
"""The longest parent folder for which a socket's path stays within 103 bytes, the limit of macOS."""
DEFAULT_PARENT = "/tmp"
KEPT_FOLDERS = 3
"""The number of failed runs whose logs a start leaves for diagnosis."""
VARIABLE = "KITTIWAKE_RAY_FOLDER"
"""The environment variable that gives the folder's path to the instance's processes."""

log = logging.getLogger("kittiwake")


class RayFolder:
    """Creates and locks a new folder, and deletes the oldest ones that failed runs have left. Raises OSError."""

    def __init__(self) -> None:
        self.path = _create()
        self._descriptor = os.open(self.path, os.O_RDONLY)
        with contextlib.suppress(OSError):  # without locks, no start deletes another's folder
            fcntl.flock(self._descriptor, fcntl.LOCK_EX)
        for path in _abandoned(self.path.parent)[:-KEPT_FOLDERS]:
            shutil.rmtree(path, ignore_errors=True)

    def close(self, *, keep: bool) -> None:
        """Release the folder, and delete it unless its logs are to be kept."""
        if not keep or not exists(self.path / RAY):
            shutil.rmtree(self.path, ignore_errors=True)
        os.close(self._descriptor)


def _create() -> Path:
    for name in filter(os.environ.get, ("RAY_TMPDIR", "TMPDIR")):
        parent = os.path.abspath(os.environ[name])
        reason = f"its path has more than {PARENT_BYTES} bytes, which is too long for a socket"
        try:
            if len(os.fsencode(parent)) <= PARENT_BYTES:
                os.makedirs(parent, exist_ok=True)
                return Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent))
        except OSError as error:
            reason = str(error.strerror)
        log.warning("Ray's files cannot be stored in %s=%s: %s", name, parent, reason)
    return Path(tempfile.mkdtemp(prefix=PREFIX, dir=DEFAULT_PARENT))


def _abandoned(parent: Path) -> list[Path]:
    """Return this user's folders that Ray has used and that no launcher holds, oldest first."""
    found = []
    for path in parent.glob(f"{PREFIX}*"):
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            stack.callback(os.close, descriptor)
            # A folder without Ray's subfolder may be new, and not locked yet.
            if os.fstat(descriptor).st_uid == os.geteuid() and (path / RAY).is_dir():
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                found.append((os.fstat(descriptor).st_mtime_ns, path))
    return [path for _, path in sorted(found)]
