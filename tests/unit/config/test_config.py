"""Configuration defaults, validation of every key, and error messages that name the key."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from cluster.config import (
    CONFIG_BYTES,
    LOCAL_OUTPUT,
    Config,
    Settings,
    TlsFiles,
    config_from,
    is_loopback,
    load_config,
)
from cluster.errors import ConfigError
from cluster.language import FilterLimits

CONFIGS = Path(__file__).parents[3] / "configs"


def test_without_a_file_everything_has_its_default() -> None:
    config = load_config(None)
    assert config_from(None) == config_from({}) == Config()
    assert config == Config(output=LOCAL_OUTPUT)
    assert (config.layers.matchers, config.client_port.port, config.client_port.host) == (1, 7400, "127.0.0.1")


def test_the_defaults_are_those_of_the_issue() -> None:
    limits = Config().client_limits
    assert (limits.first_frame_bytes, limits.login_ms, limits.waiting_clients) == (4096, 5_000, 512)
    assert (limits.frame_bytes, limits.attributes, limits.string_bytes) == (1 << 20, 256, 65_536)
    assert limits.subscriptions == 10_000
    filters = Config().filters
    assert (filters.predicates, filters.depth, filters.text_bytes) == (64, 16, 8192)
    assert (filters.list_values, filters.conjunctions) == (256, 1024)
    transitions = Config().transitions
    assert (transitions.strategy, transitions.wave_bytes) == ("waves", 32 << 20)


def test_filter_settings_and_filter_limits_are_the_same_list() -> None:
    names = {*FilterLimits.__struct_fields__} - {"name_bytes"}
    assert names == {*Config().filters.__struct_fields__}
    for name in names:
        assert getattr(FilterLimits(), name) == getattr(Config().filters, name)


@pytest.mark.parametrize("name", ["local.yaml", "cluster.yaml"])
def test_the_files_that_come_along_are_good(name: str) -> None:
    config = load_config(CONFIGS / name)
    if name == "local.yaml":
        assert config == load_config(None)
    else:
        assert config.output == LOCAL_OUTPUT
        assert config.layers.matchers > 1


@pytest.mark.parametrize(
    ("document", "words"),
    [
        ({"matchers": 3}, ["matchers"]),
        ({"layers": {"matcher": 3}}, ["layers", "matcher"]),
        ({"layers": {"matchers": 0}}, ["layers.matchers", "1"]),
        ({"layers": {"matchers": 2048}}, ["layers.matchers", "2047"]),
        ({"layers": {"matchers": "three"}}, ["layers.matchers", "a whole number"]),
        ({"layers": {"matchers": True}}, ["layers.matchers", "a whole number"]),
        ({"layers": [1]}, ["layers", "write a section"]),
        ([], ["write a section"]),
        ("local", ["write a section"]),
        ({"name": "Not Good"}, ["name"]),
        ({"name": ""}, ["name"]),
        ({"client_port": {"port": 70_000}}, ["client_port.port", "65535"]),
        ({"client_port": {"port": -1}}, ["client_port.port"]),
        ({"mqtt": {"port": 65_535}, "layers": {"connection_points": 2}}, ["mqtt.port", "65536"]),
        ({"mqtt": {"where": "a/b"}}, ["mqtt.where"]),
        ({"mqtt": {"payloads": [{"topic": "a", "rot": "b"}]}}, ["mqtt.payloads", "rot"]),
        ({"client_port": {"port": 65_535}, "layers": {"connection_points": 2}}, ["client_port.port", "65536"]),
        ({"client_port": {"host": "0.0.0.0"}}, ["client_port.host", "insecure"]),
        ({"client_port": {"host": "broker.example"}}, ["client_port.host", "insecure"]),
        ({"transitions": {"strategy": "slowly"}}, ["transitions.strategy", "waves or all_at_once"]),
        ({"transitions": {"wave_bytes": 0}}, ["transitions.wave_bytes", "1"]),
        ({"transitions": {"wave_groups": 64}}, ["transitions.wave_groups", "only wave_bytes"]),
        ({"client_limits": {"frame_bytes": 4095}}, ["client_limits.frame_bytes", "4096"]),
        ({"client_limits": {"first_frame_bytes": 100}}, ["client_limits.first_frame_bytes", "256"]),
        ({"client_limits": {"subscriptions": 1 << 20}}, ["client_limits.subscriptions"]),
        ({"flow": {"queue_messages": 0}}, ["flow.queue_messages"]),
        ({"flow": {"queue_bytes": 1.5}}, ["flow.queue_bytes"]),
        ({"flow": {"publish_floor_bytes": 10, "publish_window_bytes": 9}}, ["flow.publish_floor_bytes"]),
        ({"timing": {"role_lost_ms": 499}}, ["timing.role_lost_ms", "timing.role_heartbeat_ms"]),
        ({"ray": {"placement": "anywhere"}}, ["ray.placement"]),
        ({"ray": {"cpus_per_role": 0}}, ["ray.cpus_per_role"]),
        ({"filters": {"depth": 65}}, ["filters.depth", "64"]),
        ({"output": {"path": "output", "all": "yes"}}, ["output.all", "true or false"]),
        ({"output": {"all": True}}, ["output.all", "output.path"]),
        (
            {"output": {"compact_to_bytes": 1 << 20, "compact_below_bytes": 1 << 21}},
            ["output.compact_to_bytes: below "],
        ),
        ({"durable": {"expires_s": 61, "expires_s_max": 60}}, ["durable.expires_s: above durable.expires_s_max"]),
    ],
)
def test_what_is_wrong_is_named(document: Any, words: list[str]) -> None:
    with pytest.raises(ConfigError) as caught:
        config_from(document, "my.yaml")
    text = str(caught.value)
    assert text.startswith("my.yaml: ")
    for word in words:
        assert word in text
    assert "$." not in text


def test_everything_is_written_where_that_is_asked() -> None:
    assert LOCAL_OUTPUT.all
    assert not config_from({"output": {"path": "output"}}).output.all
    assert config_from({"output": {"path": "output", "all": True}}).output.all


@pytest.mark.full
def test_every_section_refuses_unknown_keys() -> None:
    for section, kind in Config.__annotations__.items():
        default = getattr(Config(), section)
        if isinstance(default, Settings):
            with pytest.raises(ConfigError, match=f"{section}.*no_such_key"):
                config_from({section: {"no_such_key": 1}})
        else:
            assert kind


def test_every_integer_refuses_what_is_below_its_range() -> None:
    for section in Config.__struct_fields__:
        default = getattr(Config(), section)
        if not isinstance(default, Settings):
            continue
        for key, value in msgspec.structs.asdict(default).items():
            if type(value) is int:
                with pytest.raises(ConfigError, match=f"{section}.{key}"):
                    config_from({section: {key: -1}})


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("127.0.0.1", True),
        ("127.8.9.1", True),
        ("::1", True),
        ("localhost", True),
        ("0.0.0.0", False),
        ("192.168.1.4", False),
        ("::", False),
        ("broker.example", False),
        ("", False),
    ],
)
def test_what_stays_on_this_machine(host: str, expected: bool) -> None:
    assert is_loopback(host) is expected


def test_an_open_host_needs_to_be_accepted() -> None:
    config = config_from({"client_port": {"host": "0.0.0.0", "insecure": True}})
    assert config.client_port.host == "0.0.0.0"


FILES = {"certificate": "server.pem", "key": "server.key"}


@pytest.mark.parametrize(
    ("port", "needs_users", "needs_tls"),
    [
        ({}, False, False),
        ({"host": "localhost", "tls": FILES}, False, False),
        ({"host": "0.0.0.0"}, True, True),
        ({"host": "0.0.0.0", "insecure": False, "tls": FILES}, True, False),
        ({"host": "0.0.0.0", "insecure": "no-tls"}, True, False),
        ({"host": "0.0.0.0", "insecure": "no-users"}, False, True),
        ({"host": "0.0.0.0", "insecure": "no-users", "tls": FILES}, False, False),
        ({"host": "0.0.0.0", "insecure": True}, False, False),
    ],
)
def test_what_a_port_needs_before_it_may_open(port: dict[str, Any], needs_users: bool, needs_tls: bool) -> None:
    found = config_from({"client_port": port}, guarded=False).client_port
    assert (found.needs_users, found.needs_tls) == (needs_users, needs_tls)
    if needs_tls:
        accepts = "no-tls" if needs_users else "true"
        with pytest.raises(ConfigError, match=rf"client_port\.host: .*kittiwake tls new.*insecure: {accepts}"):
            config_from({"client_port": port})


@pytest.mark.parametrize(
    ("port", "said"),
    [
        ("{tls: {certificate: a.pem}}", "client_port.tls: key is missing; write the path of a file"),
        (
            "{tls: {certificate: a.pem, key: a.key, client_cas: b.pem}}",
            "client_port.tls.client_cas: no such key (did you mean client_ca?)",
        ),
        ("{insecure: no-user}", "client_port.insecure: write true or false, or no-users or no-tls"),
    ],
)
def test_a_mistake_about_tls_is_named(tmp_path: Path, port: str, said: str) -> None:
    path = tmp_path / "mine.yaml"
    path.write_text(f"client_port: {port}\n")
    with pytest.raises(ConfigError) as caught:
        load_config(path)
    assert str(caught.value) == f"{path}:1: {said}"


def test_all_wrong_keys_and_types_are_reported_together(tmp_path: Path) -> None:
    path = tmp_path / "mine.yaml"
    path.write_text("name: 12\nlayers: {matcher: 2}\nmqtt:\n  listeners:\n    - {port: many}\n")
    with pytest.raises(ConfigError) as caught:
        load_config(path)
    assert str(caught.value).splitlines() == [
        f"{path}:2: layers.matcher: no such key (did you mean matchers?)",
        f"{path}:5: mqtt.listeners[0].port: write a whole number (at least 1 and at most 65535)",
    ]
    with pytest.raises(ConfigError) as caught:
        config_from({f"key{number}": 1 for number in range(50)})
    assert str(caught.value).splitlines()[20:] == ["and more errors"]


@pytest.mark.parametrize(
    ("text", "word"),
    [
        (b"layers: [", "not YAML"),
        (b"\xff\xfe\x00", "not UTF-8"),
        (b"a: &a [*a]", "a"),
        (b"!!python/object/apply:os.system ['true']", "not YAML"),
        (b"- 1", "write a section"),
        (b"#" * (CONFIG_BYTES + 1), str(CONFIG_BYTES)),
    ],
)
def test_an_unreadable_file_is_a_config_error_that_names_it(tmp_path: Path, text: bytes, word: str) -> None:
    path = tmp_path / "bad.yaml"
    path.write_bytes(text)
    with pytest.raises(ConfigError) as caught:
        load_config(path)
    assert "bad.yaml" in str(caught.value)
    assert word in str(caught.value)


def test_a_missing_file_is_a_config_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"nowhere\.yaml: No such file"):
        load_config(tmp_path / "nowhere.yaml")
    with pytest.raises(ConfigError, match="directory"):
        load_config(tmp_path)


def test_an_empty_file_gives_the_defaults(tmp_path: Path) -> None:
    path = tmp_path / "empty.yaml"
    path.write_text("# nothing\n")
    assert load_config(path) == Config()


def test_the_data_directory_may_begin_at_home() -> None:
    assert config_from({"data_directory": "~/x"}).directory == Path.home() / "x"
    assert config_from({"data_directory": "/tmp/x"}).directory == Path("/tmp/x")


# Files ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (
            "name: lab\nflow:\n  receive_windw: 5\n",
            ":3: flow.receive_windw: no such key (did you mean receive_window?)",
        ),
        ("name: lab\nflow:\n  receive_window: x\n", ":3: flow.receive_window: write a whole number (at least 1)"),
        ("name: lab\nname: roof\n", ":2: name is given twice, first in line 1"),
        ("durable:\n  expires_s_max: 60\n  expires_s: 61\n", ":3: durable.expires_s: above durable.expires_s_max"),
        ("apiVersion: kittiwake/v1\nkind: ScalingPolicy\n", ":2: kind: this is a scaling policy, "),
        ("coverage: {}\nlimits: []\n", ":2: limits: this is a list of limit values, "),
        ("roles: {}\nusers: {}\n", ":1: roles: this is a file with users, "),
    ],
)
def test_what_is_wrong_in_a_file_is_named_with_its_line(tmp_path: Path, text: str, said: str) -> None:
    path = tmp_path / "mine.yaml"
    path.write_text(text)
    with pytest.raises(ConfigError) as caught:
        load_config(path)
    assert str(caught.value).startswith(f"{path}{said}")


def test_a_section_may_take_in_another_one(tmp_path: Path) -> None:
    path = tmp_path / "mine.yaml"
    path.write_text("client_port: &here {host: 127.0.0.2, port: 1}\nmetrics:\n  port: 2\n  <<: *here\n")
    config = load_config(path)
    assert (config.metrics.host, config.metrics.port, config.client_port.port) == ("127.0.0.2", 2, 1)


@pytest.fixture
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to a working directory other than the configuration file's."""
    folder = tmp_path / "elsewhere"
    folder.mkdir()
    monkeypatch.chdir(folder)
    return folder


def test_paths_count_from_the_file(tmp_path: Path, elsewhere: Path) -> None:
    path = tmp_path / "etc" / "mine.yaml"
    path.parent.mkdir()
    path.write_text(
        "data_directory: data\nautoscaler: few.yaml\nmetrics: {token_file: token}\noutput: {path: output}\n"
    )
    for given in (path, Path("..") / "etc" / "mine.yaml"):
        config = load_config(given)
        assert config.directory.resolve() == path.parent / "data"
        assert Path(str(config.autoscaler)).resolve() == path.parent / "few.yaml"
        assert Path(str(config.metrics.token_file)).resolve() == path.parent / "token"
        assert config.output.path == "output"
        assert config.users_file == config.directory / "users.yaml"
    path.write_text("users: ours.yaml\nclient_port: {tls: {certificate: a.pem, key: /etc/a.key}}\n")
    config = load_config(path)
    assert config.users_file == path.parent / "ours.yaml"
    assert config.client_port.tls == TlsFiles(certificate=str(path.parent / "a.pem"), key="/etc/a.key")
    path.write_text("data_directory: ~/data\nmetrics: {token_file: /etc/token}\n")
    config = load_config(path)
    assert (config.data_directory, config.metrics.token_file) == ("~/data", "/etc/token")


def test_data_that_exist_only_under_the_working_directory_are_refused(tmp_path: Path, elsewhere: Path) -> None:
    path = tmp_path / "mine.yaml"
    path.write_text("data_directory: data\n")
    (elsewhere / "data").mkdir()
    assert load_config(path).directory == tmp_path / "data", "a folder that holds no cluster's data is somebody else's"
    (elsewhere / "data" / "coordinator.db").write_text("")
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / ".gitkeep").touch()
    (tmp_path / "data" / "users.yaml").touch()
    with pytest.raises(ConfigError, match=f"is {tmp_path}/data, .* some in {elsewhere}/data, "):
        load_config(path)
    (tmp_path / "data" / "coordinator.db").write_text("")
    assert load_config(path).directory == tmp_path / "data"


@pytest.mark.parametrize(
    "text",
    [
        "metrics: {token_file: secret}",
        "client_port: {tls: {certificate: a, key: a, client_ca: a, client_crl: secret}}",
        "sinks: {s: {filter: '*', kafka: {servers: localhost, topic: t, options: {ssl.key.location: secret}}}}",
    ],
)
def test_a_file_that_exists_only_in_the_working_directory_is_refused(tmp_path, elsewhere, text):
    (path := tmp_path / "mine.yaml").write_text(text)
    (elsewhere / "secret").touch()
    with pytest.raises(ConfigError, match=f"secret is not in {tmp_path}, .* working directory {elsewhere}"):
        load_config(path)
