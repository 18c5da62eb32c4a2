"""Loads a scaling policy from YAML. Errors name the file, line, key and allowed values.

All key and type errors are reported together. Contradictions (`policy_check.py`) are checked only once those are fixed.
"""

from pathlib import Path as FilePath
from typing import Any, NamedTuple

import msgspec

from autoscaler.model.costs import Interest, read_interest
from autoscaler.policy import CapacityPolicy, ScalingPolicy
from autoscaler.policy_check import contradictions
from cluster.config import Config
from cluster.config.advice import fields_of
from cluster.config.documents import SettingsReader, key_of, no_such_key, problem_at, read_lines
from cluster.errors import ConfigError
from cluster.helpers.text_files import read_text
from cluster.helpers.units import unit_of
from cluster.helpers.yaml_lines import Lines, Path

ELSEWHERE = {
    "key_groups": "fixed at 4096",
    "max_groups_per_wave": "`transitions.wave_bytes` of the cluster's configuration",
    "max_bytes_in_flight": "`transitions.wave_bytes` of the cluster's configuration",
    "prepare_timeout_s": "`transitions.prepare_timeout_ms` of the cluster's configuration",
    "warm_spares": "`ray.spares` of the cluster's configuration",
    "ap": "access_point",
    "ep": "exit_point",
    "cp": "connection_point",
    "node_hour": "replica_hour; replicas are what a policy counts",
}
"""Keys that users may wrongly put in a policy, with a pointer to the right setting."""
CLUSTER_KEYS = {key for key in Config.__struct_fields__ if key not in ScalingPolicy.__struct_fields__}
"""Keys that identify a file as a cluster configuration instead of a policy."""


class Problem(NamedTuple):
    line: int
    key: str
    """A path such as `layers.matcher.triggers[1].target`, or empty for the whole document."""
    text: str


class PolicyFileError(ConfigError):
    """The policy is invalid. `problems` lists every error in line order."""

    def __init__(self, document: Lines, found: list[tuple[Path, str]]) -> None:
        found = sorted(found, key=lambda one: (document.line(one[0]), key_of(one[0]), one[1]))
        self.source = document.source
        self.problems = [Problem(document.line(path), key_of(path), text) for path, text in found]
        super().__init__("\n".join(problem_at(document.source, document, path, text) for path, text in found))


def load_policy(path: str | FilePath) -> ScalingPolicy:
    """Load a policy file. Raises ConfigError if it is unreadable, and PolicyFileError if the policy is invalid."""
    try:
        text = FilePath(path).read_bytes()
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error
    return policy_of(text, str(path), FilePath(path).parent)


def policy_warnings(path: str | FilePath) -> list[str]:
    """Return a warning for each layer without `max_replicas`. It is no error, so that existing policies load."""
    document = read_lines(path)
    text = "max_replicas is missing, so this layer can never grow; write its largest size, such as max_replicas: 4"
    fixed = [name for name, layer in document.value["layers"].items() if layer and "max_replicas" not in layer]
    return [problem_at(document.source, document, ("layers", name), text) for name in fixed]


def load_interest(path: str | FilePath) -> Interest:
    """Load the output of `kittiwake analyse interest`. Raises ConfigError if the file is unreadable or invalid."""
    try:
        document = read_text(FilePath(path)).encode()
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error
    try:
        return read_interest(document)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from error


def policy_of(text: bytes, source: str = "the policy", folder: FilePath = FilePath()) -> ScalingPolicy:
    """Parse a policy from YAML, and load the workload summary it names from `folder`. Raises like `load_policy`."""
    document = Lines(text, source)
    if isinstance(document.value, dict) and "apiVersion" not in document.value:
        others = [key for key in document.value if key in CLUSTER_KEYS]
        if others:
            raise PolicyFileError(
                document, [((others[0],), "this is the configuration of a cluster, not a scaling policy")]
            )
    reader = SettingsReader(document, _unknown_key)
    value = reader.read(document.value, ScalingPolicy, ())
    if reader.errors:
        raise PolicyFileError(document, reader.errors)
    policy = msgspec.convert(value, ScalingPolicy)
    found = list(contradictions(policy))
    interest = policy.capacity.interest
    try:
        if isinstance(interest, str):
            interest = load_interest(folder / FilePath(interest).expanduser())
        elif interest is not None:
            interest.check()
    except ConfigError as error:
        found.append((("capacity", "interest"), str(error)))
    if found:
        raise PolicyFileError(document, found)
    return msgspec.structs.replace(policy, capacity=CapacityPolicy(interest))


def json_schema() -> dict[str, Any]:
    schema = msgspec.json.schema(ScalingPolicy)
    for definition in schema["$defs"].values():
        properties = definition.get("properties", {})
        for name, value in properties.items():
            names = properties["metric"]["enum"] if name.startswith("target") and "metric" in properties else [name]
            bounds = [one.get(key) for one in value.get("anyOf", [value]) for key in ("maximum", "exclusiveMaximum")]
            if unit := next(filter(None, (unit_of(one, is_fraction=1 in bounds) for one in names)), None):
                default = {"default": value.pop("default")} if "default" in value else {}
                properties[name] = {"anyOf": [value, {"type": "string", "pattern": f"^({unit.pattern})$"}], **default}
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", "title": "Kittiwake scaling policy", **schema}


def _unknown_key(path: Path, section: Any) -> str:
    key, allowed = str(path[-1]), sorted(filter(None, [*fields_of(section), section.__struct_config__.tag_field]))
    text = f"no such key: see {ELSEWHERE[key]}" if key in ELSEWHERE else no_such_key(key, allowed)
    return f"{text}; allowed are {', '.join(allowed)}"
