"""Runs a worker of the private Ray instance: `python -P ray_worker.py RAY'S_SCRIPT ARGUMENTS`.

It is started by its path, because Ray applies the launcher's `sys.path` only later, and Kittiwake may be importable
only through that path.
"""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

if __name__ == "__main__":
    if (root := str(Path(__file__).parents[2])) not in sys.path:
        sys.path.insert(0, root)
    from actors.runtime.main_thread import main_thread
    from actors.startup.lean_ray import keep_ray_lean

    keep_ray_lean()
    main_thread.allow_sleep()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
