"""Every setting of every file that users write says what to write, and the advice is itself valid."""

import itertools
import json
import operator
import random
import re
from typing import Annotated, Any, Literal, get_args, get_origin

import msgspec
import pytest

from actors.broker.edge.privacy_file import PrivacyFile
from actors.broker.edge.settings import EdgeSettings, load_edge_settings
from autoscaler.policy import ScalingPolicy
from autoscaler.policy_file import load_policy
from cluster.config import Config, Settings, load_config, settings_from
from cluster.config.advice import PATTERNS, choices_of, fields_of, what_to_write
from cluster.config.limit_alarms import LimitAlarm
from cluster.config.limits import Limits, load_limits
from cluster.errors import ConfigError
from cluster.helpers.installation import CONFIGS
from cluster.helpers.yaml_lines import Lines
from cluster.uplink.privacy.settings import PrivacySettings
from cluster.users.document import UsersDocument, read_users

LIBRARY = re.compile(r"Expected|`(int|float|str|bool|object|array|null)\b|regex|enum|Object |at `\$|\$\.|\^|None\b")
WRONG = ["Cold store!", "60%", "5 parsecs", "", -7, 1.5, 10**30, True, None, [], [[1]], [{"x": 1}], {"x": [None]}]


def load_privacy(path):
    if error := PrivacyFile(path).error:
        raise ConfigError(error)


def load_alarm(path):
    path.write_text(f"web: {{limits: {CONFIGS / 'limits.yaml'}}}\nconditions: {path.read_text()}")
    load_config(path)


FILES = {
    "cluster": (Config, (), load_config),
    "limit alarm": (LimitAlarm, ("a",), load_alarm),
    "edge": (EdgeSettings, (), lambda path: load_edge_settings(str(path))),
    "privacy": (PrivacySettings, ("privacy",), load_privacy),
    "users": (UsersDocument, (), read_users),
    "policy": (ScalingPolicy, (), load_policy),
    "limits": (Limits, (), load_limits),
}
"""The schema of each kind of file, its path in the file, and how the product loads it."""


def settings_in(kind, path=(), tags=()):
    """Yield the path and the type of everything in a schema, and the tags that select it, by the length of the path."""
    yield path, kind, dict(tags)
    for one in choices_of(kind):
        if one.is_section:
            config = one.kind.__struct_config__
            tag = [(len(path), {config.tag_field: config.tag})] if config.tag else []
            for key, field in fields_of(one.kind).items():
                yield from settings_in(field.type, (*path, key), (*tags, *tag))
        elif get_origin(one.kind) is dict:
            keys, entries = get_args(one.kind)
            yield from settings_in(entries, (*path, get_args(keys)[0] if get_origin(keys) is Literal else "a"), tags)
        elif get_origin(one.kind) in (list, tuple):
            yield from settings_in(get_args(one.kind)[0], (*path, 0), tags)


def document_with(path, value, tags):
    for length, part in reversed(list(enumerate(path))):
        value = [value] if isinstance(part, int) else tags.get(length, {}) | {part: value}
    return value


def key_in(path):
    return next((part for part in reversed(path) if isinstance(part, str)), "")


SETTINGS = {name: list(settings_in(kind, within)) for name, (kind, within, _) in FILES.items()}
EVERY_SETTING = [(key_in(path), kind) for path, kind, _ in itertools.chain(*SETTINGS.values()) if path]


def test_no_schema_is_left_out():
    def below(kind):
        return [inner for one in kind.__subclasses__() for inner in (one, *below(one))]

    reached = {one.kind for found in SETTINGS.values() for _, kind, _ in found for one in choices_of(kind)}
    left = [one for one in below(Settings) if not any(issubclass(kind, one) for kind in reached & {*below(Settings)})]
    assert [one.__name__ for one in left if "tests." not in one.__module__] == ["_File"]  # UsersDocument stands for it


@pytest.mark.full
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("name", FILES)
def test_a_wrong_value_of_any_setting_is_reported_in_our_words(tmp_path, name, seed):
    """The first seed gives each setting a value that fits no type. The others also try values that some would take."""
    rng, file = random.Random(seed), tmp_path / "f.yaml"
    file.touch(0o600)
    for path, kind, tags in SETTINGS[name]:
        value = rng.choice(WRONG) if seed else [[[rng.random()]]]
        if name == "limit alarm":
            tags = {1: {"limit": "EU 2008"}}
        file.write_text(json.dumps(document_with(path, value, tags)))
        try:
            FILES[name][2](file)
            message = ""
        except ConfigError as error:
            message = str(error).replace(str(file), "FILE")
        assert not LIBRARY.search(message), (path, kind, value, message)
        if not seed:
            key = key_in(path)
            assert re.search(rf"FILE:\d: \S*{key}\S* ?(write |a value is|an attribute's value is)", message), message


def test_every_example_in_the_advice_is_accepted():
    count = 0
    for name, kind in EVERY_SETTING:
        for one in choices_of(kind):
            if one.kind in (str, int, float):
                single = operator.getitem(Annotated, (one.kind, one.limits))
                for example in re.findall(r"such as (\S+)$", what_to_write(single, name)):
                    section = msgspec.defstruct("Section", [(name, single)])
                    settings_from({name: example}, section, "the advice")
                    count += 1
    assert count > 200


def test_every_pattern_has_its_advice():
    assert {one.limits.pattern for _, kind in EVERY_SETTING for one in choices_of(kind)} == {*PATTERNS, None}


def read(text: str) -> Any:
    lines = Lines(text.encode(), "c.yaml")
    return settings_from(lines.value, Config, "c.yaml", lines)


@pytest.mark.parametrize(
    ("written", "plain"),
    [
        ("flow: {queue_bytes: 8MiB}", "flow: {queue_bytes: 8388608}"),
        ("flow: {queue_bytes: 4.1 MB}", "flow: {queue_bytes: 4100000}"),
        ("valid: {bytes: 1G, for_s_max: 2d}", "valid: {bytes: 1000000000, for_s_max: 172800}"),
        ("processes: {busy_cores: 70%}", "processes: {busy_cores: 0.7}"),
        ("processes: {busy_cores: '0.7'}", "processes: {busy_cores: 0.7}"),
        (
            "pipeline: {to: a, tables: {t: {expect: {x: true}}}}",
            "pipeline: {to: a, tables: {t: {expect: {x: 'true'}}}}",
        ),
    ],
)
def test_a_value_means_what_it_says(written, plain):
    assert read(written) == read(plain)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("name: Cold store", "name: write up to 63 lowercase letters, digits and hyphens, such as cold-store"),
        ("flow: {queue_bytes: 5s}", "write a whole number of bytes (at least 1), or a size such as 64MiB"),
        ("flow: {gather_ms: 1s}", "milliseconds (at least 0 and at most 30), or a duration such as 10ms"),
        ("processes: {busy_cores: 80}", "write a number (above 0 and at most 1), or a percentage such as 60%"),
        ("rebalancing: {clients_per_s: 1k}", "rebalancing.clients_per_s: write a whole number (at least 1)"),
        ("layers: {matchers: 50%}", "write a whole number (at least 1 and at most 2047)"),
        ("store: {url: 'mysql://a:secret@b'}", "such as postgresql://kittiwake@db.example/kittiwake"),
        ("web: {noun: {de: [a, b]}}", "web.noun.de: as the key, write en or es"),
        ("sinks: {a: {filter: '*', headers: x}}", "no such key (there is one in sinks.a.webhook)"),
        ("mqtt: {payloads: [{topic: home/{device}/+}]}", "if the value is text, quote it: topic: '...'"),
        ("mqtt:\n  payloads:\n    - topic: #", "write text; put text that begins with # in quotes"),
        ("mqtt:\n  port:1883", "put a space after each key's colon"),
        ("mqtt: {tls: x}", "(mqtt.port uses client_port.tls, and each of mqtt.listeners has its own)"),
        ("web:\n\tport: 1", "not YAML: indent with spaces instead of tabs"),
        ("web:\n  port: 1\n host: a", "not YAML: write `key: value`, and indent the keys of a section equally"),
    ],
)
def test_the_message_says_what_to_write(text, message):
    with pytest.raises(ConfigError) as caught:
        read(text)
    assert str(caught.value).endswith(message)
    assert "secret" not in str(caught.value)


def test_a_duration_is_no_rate(tmp_path):
    (path := tmp_path / "c.yaml").write_text("rebalancing: {clients_per_s: 1m}")
    with pytest.raises(ConfigError, match=r"c\.yaml:1: rebalancing\.clients_per_s: write a whole number"):
        load_config(path)
