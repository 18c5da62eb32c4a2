"""Hatch's build hook: moves the repository's top-level packages into `kittiwake`, and prefixes their imports.

Line numbers do not change. An editable installation keeps the repository's names, because it runs the files in place.
Both kinds get `aliases.py`, which provides the names of the other kind.
"""

import re
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SDK = "cluster/sdk"
"""The folder whose files are installed directly in `kittiwake`."""
ALIASES = "_kittiwake_aliases"
WITHOUT_PTH = f"""

try:  # Python reads no `.pth` file in the folder of `pip install --target`
    __import__("{ALIASES}").install({{}})
except ImportError:  # only this package has been copied
    pass
"""
"""The code that a wheel's `kittiwake/__init__.py` ends with."""


class RelocationHook(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        root, packages = Path(self.root), self.config["packages"]
        self._staging = tempfile.TemporaryDirectory()
        staged = Path(self._staging.name)
        if version == "editable":
            build_data["force_include"][SDK] = "kittiwake"
            aliases = {f"kittiwake.{name}": name for name in packages}
        else:
            self._relocate(root, packages, staged / "kittiwake")
            aliases = {name: f"kittiwake.{name}" for name in packages}
            with (staged / "kittiwake/__init__.py").open("a", newline="\n") as file:
                file.write(WITHOUT_PTH.format(aliases))
        start = f"\n\ndef start() -> None:\n    install({aliases})\n".encode()
        (staged / f"{ALIASES}.py").write_bytes((root / "configs/packaging/aliases.py").read_bytes() + start)
        (staged / f"{ALIASES}.pth").write_bytes(f"import {ALIASES}; {ALIASES}.start()\n".encode())
        (staged / f"{ALIASES}.start").write_bytes(f"{ALIASES}:start\n".encode())  # replaces it in Python 3.15 (PEP 829)
        build_data["force_include"] |= {str(path): path.name for path in staged.iterdir()}

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._staging.cleanup()

    def _relocate(self, root: Path, packages: list[str], folder: Path) -> None:
        statement = re.compile(rf"^( *from )(?=(?:{'|'.join(packages)})(?:\.\w+)* import )".encode(), re.MULTILINE)
        for source in (path for name in packages for path in (root / name).rglob("*") if path.is_file()):
            relative = source.relative_to(root).as_posix()
            if not self.build_config.exclude_spec.match_file(relative):  # .gitignore, and Hatch's own patterns
                target, content = folder / relative.removeprefix(f"{SDK}/"), source.read_bytes()
                target.parent.mkdir(parents=True, exist_ok=True)
                target.write_bytes(statement.sub(rb"\1kittiwake.", content) if source.suffix == ".py" else content)
