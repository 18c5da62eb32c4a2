"""A snapshot of the checkout, and the hash of the part of it that a chunk has used."""

import hashlib
import os
import subprocess
import tempfile
import tomllib
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path, PurePosixPath

INSTALLED = ("pyproject.toml", ".ci/", "cluster/sdk/", "configs/")
"""These files define the environment or are copied into it, so every chunk depends on them without reading them."""


def git(*arguments: str | Path, **environment: str) -> str:
    return subprocess.check_output(["git", *arguments], env=os.environ | environment, text=True).strip()


def _snapshot() -> str:
    """Return a commit with the checkout's files, committed or not. The checkout's index and branches stay unchanged."""
    with tempfile.TemporaryDirectory() as folder:
        index = {"GIT_INDEX_FILE": f"{folder}/index"}
        git("read-tree", "HEAD", **index)
        git("add", "--all", **index)
        tree = git("write-tree", **index)
    if tree == git("rev-parse", "HEAD^{tree}"):
        return git("rev-parse", "HEAD")
    author = ["-c", "user.name=checks", "-c", "user.email="]
    return git(*author, "commit-tree", "--no-gpg-sign", "-p", "HEAD", "-m", "uncommitted changes", tree)


def _is_listed(path: PurePosixPath) -> bool:
    # pytest and every import list the folders of `tests`, where a new module matters only to the files that import it.
    return path.parts[0] != "tests" or path.suffix != ".py" or path.name == "conftest.py"


class Source:
    """The files that the checkout in the current directory has now. Later edits do not change it."""

    def __init__(self) -> None:
        self.commit = _snapshot()
        self.version = tomllib.loads(git("show", f"{self.commit}:pyproject.toml"))["project"]["version"]
        entries = (one.split("\t", 1) for one in git("ls-tree", "-rz", self.commit).rstrip("\0").split("\0"))
        files = {name: description for description, name in entries}
        folders = defaultdict(set)
        for path in map(PurePosixPath, files):
            for child in (path, *path.parents[:-1]):
                folders[str(child.parent)].update([child.name] if _is_listed(path) else [])
        self.contents = files | {folder: "/".join(sorted(names)) for folder, names in folders.items()}
        """By path, the hash of each file, and the names in each folder."""
        self._installed = {name for name in files if name.startswith(INSTALLED)}

    def hash_of(self, used: Iterable[str]) -> str:
        """Return the hash of these files and folder listings, and of the INSTALLED files."""
        lines = (f"{name}\0{self.contents.get(name)}\0" for name in sorted({*used, *self._installed}))
        return hashlib.sha256("".join(lines).encode()).hexdigest()[:16]
