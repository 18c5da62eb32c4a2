"""List the benchmarks, each with the first line of its docstring."""

import ast
from pathlib import Path

ROOT = Path(__file__).parent
HELPERS = {
    "autoscale.trial",
    "autoscale.watcher",
    "common.machine_lock",
    "spark.bulk",
    "spark.plain_series",
    "spark.rounds",
    "spark.exit_point",
    "spark.load",
    "sweep.waits",
    "wide.runner",
}
"""Modules that are runnable only because a benchmark or a script starts them as processes."""


def _summary(path: Path) -> str:
    # Importing would take seconds, and would need the dependencies of every benchmark.
    docstring = ast.get_docstring(ast.parse(path.read_bytes())) if path.exists() else None
    return (docstring or "").partition("\n")[0]


def index() -> dict[str, str]:
    """Return the summary of each benchmark by name."""
    found = {}
    for path in ROOT.rglob("*.py"):
        if path == ROOT / "__main__.py" or b'\nif __name__ == "__main__":' not in path.read_bytes():
            continue
        sources = [path]
        if path.stem == "__main__":
            sources = [path.with_name("command.py"), path, path.with_name("__init__.py")]
        name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__main__")
        if name not in HELPERS:
            found[name] = next(filter(None, map(_summary, sources)), "")
    return dict(sorted(found.items()))


if __name__ == "__main__":
    print("usage: python -m bench.NAME [--help]\n")
    for name, summary in index().items():
        print(f"{name:18}{summary}")
