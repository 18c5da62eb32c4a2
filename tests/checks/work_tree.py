"""A private copy of the source with its own environment, which reports the files that a chunk has read.

The files' access times give the answer. Unlike a list of imports, they cover subprocesses, shell scripts and the JVM.
They do not say which process read a file, so chunks that run at the same time need a work tree each.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.checks.source import Source, git


class WorkTree:
    def __init__(self, folder: Path, source: Source) -> None:
        """Check out the source and install it. The folder is reused by later runs, with its environment."""
        self.folder = folder
        self.source = source
        self.python = str(folder / ".venv/bin/python")
        self.environment = os.environ | {
            "VIRTUAL_ENV": str(folder / ".venv"),
            "PATH": f"{folder / '.venv/bin'}{os.pathsep}{os.environ['PATH']}",
            "UV_PYTHON": os.path.realpath(sys.executable),
        }
        # `git worktree` would tie the folder to one clone, but all clones share the record.
        git("init", "--quiet", folder)
        git("-C", folder, "config", "receive.shallowUpdate", "true")
        # Setting an access time changes the ctime, after which a benchmark's `git status` would read every file.
        git("-C", folder, "config", "core.trustctime", "false")
        git("push", "--quiet", "--no-verify", folder, f"+{source.commit}:refs/heads/snapshot")
        git("-C", folder, "checkout", "--quiet", "--force", "--detach", "snapshot")
        git("-C", folder, "clean", "--quiet", "--force", "-d")
        subprocess.run([folder / ".ci/setup"], env=self.environment, check=True)
        git("-C", folder, "status", "--short")  # git reads files that are as new as its index, until it rewrites that

    def reset_access_times(self) -> None:
        # With the usual mount option `relatime`, Linux records only a read that follows the last modification.
        for _, path in self._paths():
            os.utime(path, ns=(0, path.stat().st_mtime_ns))

    def used(self) -> list[str]:
        """Return the files that were read and the folders that were listed since `reset_access_times`."""
        probe = self.folder / "pyproject.toml"
        probe.read_bytes()
        if not probe.stat().st_atime_ns:  # the file system keeps no access times
            return sorted(self.source.contents)
        return sorted({name for name, path in self._paths() if not path.exists() or path.stat().st_atime_ns})

    def _paths(self) -> Iterator[tuple[str, Path]]:
        """Yield each name with the paths through which it can be read: Python reads bytecode in place of a module."""
        for name in self.source.contents:
            yield name, (path := self.folder / name)
            if path.is_dir():
                for bytecode in path.joinpath("__pycache__").glob("*.pyc"):
                    yield str(Path(name, bytecode.name.partition(".")[0] + ".py")), bytecode


def work_trees(folder: Path, source: Source, count: int) -> list[WorkTree]:
    """Prepare work trees below `folder`. Like the checkout, they find the optional test data in `../shared`."""
    folder.mkdir(exist_ok=True)
    (folder / "shared").unlink(missing_ok=True)
    (folder / "shared").symlink_to(Path.cwd().parent / "shared")
    return [WorkTree(folder / str(number), source) for number in range(count)]
