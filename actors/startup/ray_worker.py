"""Runs a worker of the private Ray instance: `python -m actors.startup.ray_worker RAY'S_SCRIPT ARGUMENTS`."""

from __future__ import annotations

import runpy
import sys

from actors.runtime.main_thread import main_thread
from actors.startup.lean_ray import keep_ray_lean

if __name__ == "__main__":
    keep_ray_lean()
    main_thread.allow_sleep()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
