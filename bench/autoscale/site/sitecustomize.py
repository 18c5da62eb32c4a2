"""Puts a cluster's Ray actors into slowed time, each with a core, on a machine with SLOW_TIME_CORES cores.

Python imports this module at its start, because the folder is on the cluster's PYTHONPATH.
"""

import contextlib
import os
import sys
import time
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

WORKER_SCRIPTS = ("ray_worker.py", "default_worker.py")
PATCHES: dict[str, dict[str, object]] = {
    "actors.broker.process.priority": {"give_way": lambda *_: None},
    "actors.broker.runtime.node": {"waited_for_core_ns": lambda *_: 0},
    "actors.broker.storage.checked_database": {"RECORD_NS": 0},  # it is compared with a file's time, which is real
    "cluster.helpers.resources": {
        "usable_cores": lambda: (float(os.environ["SLOW_TIME_CORES"]), time.process_time_ns() // 1000)
    },
}
"""What would show the real machine to the cluster, and its replacement."""


class _Loader(SourceFileLoader):
    @classmethod
    def find_spec(cls, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in PATCHES else None
        if spec is not None:
            spec.loader = cls(name, str(spec.origin))
        return spec

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        assert PATCHES[self.name].keys() <= vars(module).keys(), f"{self.name} lacks a name that the benchmark replaces"
        vars(module).update(PATCHES[self.name])


def _restart_paced() -> None:
    with contextlib.suppress(PermissionError):  # Ray lowers a worker's priority, and only root can raise it again
        os.setpriority(os.PRIO_PROCESS, 0, os.getpriority(os.PRIO_PROCESS, os.getppid()))
    paced = {"LD_PRELOAD": os.environ["SLOW_TIME_LIBRARY"], "SLOW_TIME_PACED": "1"}
    os.execve(sys.executable, sys.orig_argv, os.environ | paced)


if "SLOW_TIME_LIBRARY" in os.environ:
    if sys.argv[0].endswith(WORKER_SCRIPTS) and "SLOW_TIME_PACED" not in os.environ:
        _restart_paced()
    sys.meta_path.insert(0, _Loader)
