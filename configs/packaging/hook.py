"""Hatch's build hook: moves the repository's top-level packages into `kittiwake`, and prefixes their imports.

Line numbers do not change. An editable installation keeps the repository's names, because it runs the files in place.
It gets `aliases.py`, which provides the wheel's names.
"""

import re
import shutil
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SDK = "cluster/sdk"
"""The folder whose files are installed directly in `kittiwake`."""


class RelocationHook(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        root, packages = Path(self.root), self.config["packages"]
        self._staging = tempfile.TemporaryDirectory()
        staged = Path(self._staging.name, "kittiwake")
        if version == "editable":
            shutil.copytree(root / SDK, staged, ignore=shutil.ignore_patterns("__pycache__"))
            shutil.copy(root / "configs/packaging/aliases.py", staged / "_aliases.py")
            with (staged / "__init__.py").open("a", newline="\n") as file:
                file.write(f"\n\nfrom . import _aliases\n\n_aliases.install({packages})\n")
        else:
            self._relocate(root, packages, staged)
        build_data["force_include"][str(staged)] = staged.name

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
