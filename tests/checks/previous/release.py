"""The release whose tests check this source, and how they are divided."""

COMMIT = "f96277a3"
CASES = {
    "tests/unit": 2739,
    "tests/integration": 395,
    "tests/web": 54,
    "tests/ngsi": 32,
    "tests/live": 34,
    "tests/spark": 15,
    "tests": 317,
}
"""The number of selected cases in each chunk, by the prefix of their files. The first match counts."""
MOVED = {"actors.commands.filter_argument.with_area_files": "cluster.areas.files.with_area_files"}
"""The internals that its test modules import, and that have moved since: the new name by the old one."""


def chunk_of(test: str) -> str:
    return next(prefix for prefix in CASES if test.startswith(prefix))
