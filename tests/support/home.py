"""Keeps the tests away from the broker of the user who runs them: its data directory, run files and Ray token."""

import atexit
import os
import shutil
import tempfile
from pathlib import Path

STATE = Path(".local/state")
PRIVATE = (STATE, Path(".ray"))
"""The parts of a home directory that the tests do not share with the user."""


def enter_scratch_home() -> None:
    """Point `HOME` and `XDG_STATE_HOME` to a folder that is deleted at exit.

    The folder links to the user's other dot files, because uv, git and browsers need their settings and caches.
    """
    real, scratch = Path.home(), Path(tempfile.mkdtemp(prefix="kittiwake-tests-"))
    atexit.register(shutil.rmtree, scratch, ignore_errors=True)
    if os.access(real, os.W_OK):
        (real / ".cache").mkdir(exist_ok=True)  # or each run would download and compile everything again
    (scratch / STATE).mkdir(parents=True)
    for entry in (*real.glob(".*"), *real.glob(".local/*")):
        if (name := entry.relative_to(real)) not in (STATE.parent, *PRIVATE):
            (scratch / name).symlink_to(entry)
    # Commands find running clusters through XDG_STATE_HOME, so each test process sees only its own clusters.
    os.environ.update(HOME=str(scratch), XDG_STATE_HOME=str(scratch / STATE))
