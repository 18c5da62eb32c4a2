"""How the baseline's tests are divided, and what has become of the internals that they import."""

CASES = {
    "tests/unit": 2974,
    "tests/integration": 441,
    "tests/web": 56,
    "tests/ngsi": 29,
    "tests/live": 34,
    "tests/spark": 15,
    "tests": 322,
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
    "node_modules/eventsource": "node_modules/eventsource/dist/index.js",  # version 5 cannot be loaded by its folder
}
"""The modules and packages that have moved since: the new name by the old one."""

REMOVED = (
    "actors.broker.storage.map_quantities",
    "actors.tools.commands.analyse_options.Duration",
    "cluster.client.core.sources.TOO_OLD",
    "cluster.config.STOP_SWAP_STOPS",
    "cluster.config.changes.default_keys",
    "cluster.config.changes.with_current_defaults",
    "cluster.config.kept_directory",
    "cluster.connection_point.durable.entries.NotifyBatch",
    "cluster.connection_point.durable.queue.SharedUsage",
    "cluster.connection_point.durable.restoring.restore_session",
    "cluster.helpers.timeouts",
    "cluster.matcher.machine.TICK_ENTRIES",
    "cluster.messages.GroupsTaken",
    "cluster.payloads.decoded.TooManyReadingsError",
    "cluster.readings.contents.encoding_of",
    "tests.support.releases.RUN_SCRIPT",
)
"""The modules and names that are gone, by their path after the moves.

List one if a test module imports it for tests that are not selected. It gets a placeholder, so that the module loads.
"""

DELETED_SETTINGS = ("wave_groups", "wave_floor_bytes", "slow_switch_ms")
"""The removed settings that tests of other behaviour pass as keyword arguments. An upgrade step says to delete them."""

TOOLS = ("configs/grafana/rendering",)
"""The baseline's tools that are gone, and that selected tests use as helpers. They are exported with the tests."""


def chunk_of(test: str) -> str:
    return next(prefix for prefix in CASES if test.startswith(prefix))
