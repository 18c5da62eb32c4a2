"""How the baseline's tests are divided, and what has become of the internals that they import."""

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

_ACTORS = {
    "broker": "clients edge listener monitoring process runtime startup storage supervision uplink",
    "services": "links ngsi pipeline sinks web",
    "tools": "backup commands demo lifecycle mosquitto",
}
MOVED = {
    **{f"actors.{name}": f"actors.{folder}.{name}" for folder, names in _ACTORS.items() for name in names.split()},
    **{f"cluster.helpers.{name}": f"cluster.language.{name}" for name in ("cut_lists", "empties", "values")},
    **{f"cluster.helpers.{name}": f"cluster.{name}" for name in ("failure_policy", "quota")},
}
"""The modules and packages that have moved since: the new name by the old one."""

REMOVED = ("tests.support.releases.RUN_SCRIPT",)
"""The modules and names that are gone, by their path after the moves.

List one if a test module imports it for tests that are not selected. It gets a placeholder, so that the module loads.
"""


def chunk_of(test: str) -> str:
    return next(prefix for prefix in CASES if test.startswith(prefix))
