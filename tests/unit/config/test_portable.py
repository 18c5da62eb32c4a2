"""A setting that a later release adds, at any depth, is invisible to the other releases until it is used."""

import msgspec
import pytest
from msgspec.structs import fields

from actors.broker.edge.settings import EdgeSettings
from autoscaler.policy import ScalingPolicy
from autoscaler.policy_file import load_policy
from cluster.config import Config, Settings, load_config
from cluster.config.changes import default_keys, differing, fingerprints
from cluster.config.portable import ALWAYS_WRITTEN, classes_in, portable
from tests.support.manual import ROOT

CONFIG = """
mqtt: {payloads: [{topic: a}], listeners: [{port: 1884}]}
sinks: {hook: {filter: exists n, webhook: {url: "http://127.0.0.1:1"}}}
pipeline: {to: lake}
"""


def extended(value, default=7, chosen=7):
    """Return the settings as a later release has them, in which every class has one more key."""
    if isinstance(value, msgspec.Struct):
        later = msgspec.defstruct(
            type(value).__name__,
            [("later", int | None, default)],
            bases=(type(value),),
            kw_only=True,
            tag=value.__struct_config__.tag,
        )
        values = {one.name: getattr(value, one.name) for one in fields(value)}
        earlier = ALWAYS_WRITTEN.get(type(value).__name__, ())
        inner = {
            one.name: extended(values[one.name], default, chosen) for one in fields(value) if one.encode_name in earlier
        }
        return later(**values | inner, later=chosen)
    if isinstance(value, dict):
        return {key: extended(inner, default, chosen) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(extended(inner, default, chosen) for inner in value)
    return value


@pytest.fixture
def config(tmp_path):
    (tmp_path / "c.yaml").write_text(CONFIG)
    return load_config(tmp_path / "c.yaml")


def changes(running, wanted):
    return differing(fingerprints(portable(running)), fingerprints(portable(wanted)), set(default_keys(wanted)))


def test_later_settings_with_their_defaults_leave_the_document_unchanged(config):
    for settings in (config, EdgeSettings(), load_policy(str(ROOT / "configs/latency-first.yaml"))):
        assert portable(extended(settings)) == portable(settings)
        assert portable(msgspec.convert(portable(settings), type(settings))) == portable(settings)


def test_a_later_setting_is_a_change_when_it_gets_a_value_and_when_it_loses_it(config):
    unused, used = extended(config), extended(config, chosen=8)
    assert set(changes(unused, used)) == set(changes(used, unused))
    assert {"later", "lanes.later", "mqtt.payloads", "mqtt.listeners[0].later", "sinks.hook"} <= {
        *changes(unused, used)
    }


def test_a_later_section_is_a_change_even_if_it_has_only_defaults():
    class Section(Settings, frozen=True):
        size: int = 1

    without = extended(Config(), None, None)
    with_section = msgspec.defstruct("Config", [("later", Section | None, None)], bases=(Config,))(later=Section())
    assert changes(without, with_section) == changes(with_section, without) == ["later"]


def test_the_table_names_existing_classes_and_keys():
    """After a rename, the defaults of a class would be dropped, and all its hashes would change."""
    found, waiting = {}, [Config, EdgeSettings, ScalingPolicy]
    for kind in waiting:
        assert found.setdefault(kind.__name__, kind) is kind, "two classes have one name"
        waiting += {inner for one in fields(kind) for inner in classes_in(one.type)} - {*waiting}
    for name, keys in ALWAYS_WRITTEN.items():
        assert keys <= {one.encode_name for one in fields(found[name])}, name
