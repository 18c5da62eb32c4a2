"""Runs a worker of the private Ray instance: `python -P ray_worker.py RAY'S_SCRIPT ARGUMENTS`.

It is started by its path, because Kittiwake may be importable only through the launcher's `sys.path`.
"""

import ctypes
import gc
import runpy
import signal
import sys
from pathlib import Path

PR_SET_PDEATHSIG = 1
LOADING_THRESHOLD = 20_000
"""Allocations between garbage collections until `tune_collector` runs. Python's 700 cost a tenth of a start."""

if __name__ == "__main__":
    gc.set_threshold(LOADING_THRESHOLD)
    if sys.platform == "linux":  # a worker that outlives the raylet can keep its ports and locks for good
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    root = str(next(folder for folder in Path(__file__).parents if not (folder / "__init__.py").exists()))
    if root not in sys.path:
        sys.path.insert(0, root)
    from actors.broker.runtime.main_thread import main_thread
    from actors.broker.startup.lean_ray import keep_ray_lean

    keep_ray_lean()
    main_thread.allow_sleep()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
