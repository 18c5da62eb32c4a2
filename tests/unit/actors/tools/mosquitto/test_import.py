"""`kittiwake import mosquitto`: the files that it writes, and the lines that it reports."""

import base64
import hashlib
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.msgpack import encode as packed

from actors.tools.mosquitto.conversion import Conversion, convert
from cluster.config import load_config
from cluster.errors import ConfigError, FilterError
from cluster.mqtt.topics import filter_of_topics
from cluster.users.document import read_users
from cluster.users.permission import Permission
from tests.support.clients.cli import kittiwake


def hashed(password: str) -> str:
    """Hash a password as `mosquitto_passwd` does, with a fixed salt."""
    digest = hashlib.pbkdf2_hmac("sha512", password.encode(), bytes(12), 101)
    return f"$7$101${'A' * 16}${base64.b64encode(digest).decode()}"


CONF = "listener 1883\npassword_file passwd\nacl_file acl\n"
PASSWD = f"ana:{hashed('a')}\nKüche 2:{hashed('k')}\n"
ACL = "# sensors\nuser ana\ntopic read living room/#\ntopic deny living room/safe\n\nuser Küche 2\npattern write d/%u\n"


def converted(folder: Path, conf: str = CONF, **others: str) -> Conversion:
    for name, text in {"mosquitto.conf": conf, "passwd": PASSWD, "acl": ACL, **others}.items():
        (folder / name).write_text(text)
    return convert(folder / "mosquitto.conf")


def remarks(result: Conversion, folder: Path, kind: str = "not converted") -> list[str]:
    return [line.replace(f"{folder}/", "") for line in result.report.of(kind)]  # type: ignore[arg-type]


def receives(result: Conversion, user: str, topic: str, client: str = "c") -> bool:
    assert result.users is not None
    role = result.users.users[user].role
    return Permission(user, role, result.users.roles[role], client).admits(packed({"topic": topic}))


def test_the_command_writes_files_that_load_and_never_overwrites(tmp_path: Path) -> None:
    converted(tmp_path, CONF + "log_dest stderr\nconnection cloud\naddress example.org\nremote_password hunter2\n")
    words = ("import", "mosquitto", str(tmp_path / "mosquitto.conf"), "--directory", str(tmp_path / "new"))
    result = kittiwake(*words)
    assert result.exit_code == 0, result.output
    assert "mosquitto.conf:5: bridges are not converted" in result.stdout
    assert "mosquitto.conf:1: mqtt-1883 sends passwords and messages over the network without TLS" in result.stdout
    assert "hunter2" not in result.output
    config = load_config(tmp_path / "new" / "broker.yaml")
    assert [(one.host, one.port, one.insecure) for one in config.mqtt.listeners] == [("*", 1883, "no-tls")]
    assert list(read_users(config.users_file).users) == ["ana", "Küche 2"]
    assert (
        kittiwake(
            "user", "add", "portal", "--role", "subscriber", "--config", str(tmp_path / "new" / "broker.yaml")
        ).exit_code
        == 0
    )
    config.users_file.unlink()
    (tmp_path / "new" / "broker.yaml").write_text("mine")
    result = kittiwake(*words)
    assert (result.exit_code, "broker.yaml: File exists; nothing was written" in result.stderr) == (1, True)
    assert [path.read_text() for path in (tmp_path / "new").iterdir()] == ["mine"]


@pytest.mark.parametrize(
    "saved",
    [
        lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
        lambda text: text.replace("\n", "\r").rstrip().encode(),
        lambda text: "".join(
            f"  {line.replace(' ', chr(9), 1) if ':' not in line else line} \t\n" for line in text.splitlines()
        ).encode(),
        lambda text: (
            "  # café\n".encode() + text.replace("/safe", "/safe  # private").replace("1883", "1883 # lan").encode()
        ),
    ],
)
def test_files_as_people_save_them_give_the_same_result(saved: Callable[[str], bytes], tmp_path: Path) -> None:
    expected = converted(tmp_path).files
    for path in tmp_path.iterdir():
        path.write_bytes(saved(path.read_text()))
    assert convert(tmp_path / "mosquitto.conf").files == expected


def test_a_file_that_is_not_utf_8_is_refused(tmp_path: Path) -> None:
    converted(tmp_path)
    for path in list(tmp_path.iterdir()):
        content = path.read_bytes()
        path.write_bytes(b"\n# caf\xe9\n" + content)
        with pytest.raises(ConfigError, match=f"{path.name}:2: not UTF-8 text; save the file as UTF-8"):
            convert(tmp_path / "mosquitto.conf")
        path.write_bytes(content)


@pytest.mark.parametrize(
    ("conf", "address", "has_users"),
    [
        ("", ("127.0.0.1", 1883), False),
        ("allow_anonymous false", ("127.0.0.1", 1883), True),
        ("listener 1884", ("*", 1884), True),
        ("port 1885\nallow_anonymous true", ("*", 1885), False),
        ("bind_address ::1\nallow_anonymous true", ("::1", 1883), False),
        ("listener 1883\nsocket_domain ipv4\nallow_anonymous true\nplugin dynsec.so", ("0.0.0.0", 1883), True),
    ],
)
def test_mosquittos_defaults(conf: str, address: tuple[str, int], has_users: bool, tmp_path: Path) -> None:
    result = converted(tmp_path, conf)
    assert [(one.host, one.port) for one in result.config.mqtt.listeners] == [address]
    assert (result.users is not None) == has_users
    for name, user in result.users.users.items() if result.users else ():
        assert user.disabled or not receives(result, name, "a")


def test_included_files_container_paths_and_limits(tmp_path: Path) -> None:
    (tmp_path / "conf.d").mkdir()
    files = {
        "conf.d/b.conf": "protocol websockets\nmax_queued_messages 20000\nmax_keepalive 120\nsys_interval 0",
        "conf.d/A.conf": "listener 9001\nmax_connections 50\nmax_queued_messages 5\npassword_file /config/passwd",
        "conf.d/c.conf.bak": "listener 1",
    }
    result = converted(tmp_path, "persistent_client_expiration 2w\ninclude_dir conf.d", **files)
    config = result.config
    assert [one.name for one in config.mqtt.listeners] == ["mqtt-9001"]
    assert (config.durable.queue_messages, config.flow.queue_messages, config.durable.expires_s_max) == (
        20000,
        20000,
        1209600,
    )
    assert (config.mqtt.keep_alive_s_max, config.client_limits.connections) == (120, 50)
    assert [line.partition(": ")[0] for line in remarks(result, tmp_path)] == ["conf.d/b.conf:1", "conf.d/b.conf:4"]
    assert remarks(result, tmp_path, "changed") == ["conf.d/A.conf:4: /config/passwd does not exist, so passwd is used"]


@pytest.mark.parametrize(("given", "expected"), [(1, 1), (2000, 2000), (0, 4096), (65_535, 4096)])
def test_the_number_of_messages_in_flight_is_converted(given: int, expected: int, tmp_path: Path) -> None:
    result = converted(tmp_path, f"{CONF}max_inflight_messages {given}")
    assert result.config.mqtt.in_flight_messages == expected
    assert remarks(result, tmp_path) == []
    assert len(remarks(result, tmp_path, "changed")) == (given != expected)


@pytest.mark.parametrize(
    "option", ["mount_point a/", "psk_hint h", "bind_interface eth0", "require_certificate true", "certfile a.pem"]
)
def test_a_listener_whose_restriction_would_be_lost_is_left_out(option: str, tmp_path: Path) -> None:
    result = converted(tmp_path, f"{CONF}listener 8883\n{option}")
    assert [one.port for one in result.config.mqtt.listeners] == [1883]
    (remark,) = remarks(result, tmp_path)
    assert remark.startswith("mosquitto.conf:5: ")
    assert remark.endswith("so the listener on port 8883 is left out")


def test_settings_per_listener_never_widen_access(tmp_path: Path) -> None:
    conf = f"""per_listener_settings true
        {CONF}
        listener 1890 localhost
        allow_anonymous true
        listener 1892
        password_file passwd
        listener 1894
        password_file other
        listener 8883
        certfile acl
        keyfile acl
        cafile acl
        require_certificate true
        use_identity_as_username true
        acl_file acl"""
    result = converted(tmp_path, conf, other=f"ana:{hashed('other')}")
    assert result.users is not None
    assert result.users.certificates is not None
    ana, anonymous = result.users.users["ana"], result.users.users["anonymous"]
    assert (ana.listeners, ana.certificate) == (("mqtt-1883", "mqtt-1892", "mqtts-8883"), "ana")
    assert (anonymous.listeners, anonymous.anonymous) == (("mqtt-1890",), "any-name")
    assert (result.users.certificates.listeners, result.users.certificates.role) == (("mqtts-8883",), "acl-patterns")
    assert not receives(result, "ana", "living room/safe")
    assert remarks(result, tmp_path) == [
        "other:1: user 'ana' cannot use mqtt-1894: its password or ACL differs between listeners"
    ]


def test_the_client_id_is_the_user_name_if_mosquitto_replaces_it(tmp_path: Path) -> None:
    result = converted(tmp_path, CONF + "use_username_as_clientid true", acl="pattern d/%c")
    assert [receives(result, "ana", topic, "bob") for topic in ("d/ana", "d/bob")] == [True, False]


def test_unusable_lines_are_reported_without_their_secrets(tmp_path: Path) -> None:
    passwd = f"{PASSWD}plain:hunter2\nhunter2\nlink:{hashed('l')}\nnew:$argon2id$hunter2\nana:{hashed('b')}"
    result = converted(tmp_path, passwd=passwd, acl="user ghost\ntopic read a/#/b\ntopic read a\x07")
    places = [line.partition(": ")[0] for line in remarks(result, tmp_path)]
    assert places == ["acl:1", "acl:2", "acl:3", "passwd:1", "passwd:3", "passwd:4", "passwd:5", "passwd:6"]
    assert "hunter2" not in str([remarks(result, tmp_path), result.files])


@pytest.mark.parametrize("line", ["usr bob", "topic deny a/b#", "topic Deny a", "topic living room", "user"])
def test_an_acl_line_that_cannot_be_skipped_safely_stops_the_import(line: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="acl:3: "):
        converted(tmp_path, acl=f"user ana\ntopic #\n{line}")


def test_a_comment_after_a_rule_for_all_topics(tmp_path: Path) -> None:
    result = converted(tmp_path, acl="user ana\ntopic read a\ntopic deny #  # locked\nuser Küche 2\ntopic # # all")
    assert [receives(result, user, "a") for user in ("ana", "Küche 2")] == [False, True]


def test_a_missing_acl_file_stops_the_import(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"mosquitto.conf:2: .*none: No such file"):
        converted(tmp_path, "listener 1883\nacl_file none")


@pytest.mark.parametrize(
    "text", ['" or true or topic == "', "'\\", "{user}", "{{}", "a%_", "x\u2028y: [", "*é😀", "null", "1e3"]
)
def test_names_and_topics_stay_text(text: str, tmp_path: Path) -> None:
    name = text.replace(":", "").replace("\u2028", "")
    acl = f"pattern read p/%u/+\nuser {name}\ntopic read {text}\ntopic read t/+/{text}"
    result = converted(tmp_path, passwd=f"{name}:{hashed('x')}", acl=acl)
    assert all(receives(result, name, topic) for topic in (text, f"t/x/{text}", f"p/{name}/x"))
    assert not any(receives(result, name, topic) for topic in ("other", "t/x/abc", "p/abc/x", "t/x/{"))


@pytest.mark.full
def test_a_long_acl_is_converted_as_far_as_it_fits(tmp_path: Path) -> None:
    lines = [f"topic read exact/{n}" for n in range(500)] + [f"topic read tree/{n}/#" for n in range(1025)]
    result = converted(tmp_path, acl="\n".join(["user ana", *lines]))
    topics = ("exact/499", "tree/1022/x", "tree/1023/x")
    assert [receives(result, "ana", topic) for topic in topics] == [True, True, False]
    assert [line.partition(": ")[0] for line in remarks(result, tmp_path)] == ["acl:1525", "acl:1526"]
    assert "filters.conjunctions is raised to 8192" in remarks(result, tmp_path, "changed")[0]
    assert result.users is not None
    permission = Permission("ana", "r", result.users.roles["acl-ana"])
    for topics_wanted in ("#", "+/+/state/#"):
        assert len(permission.joined(filter_of_topics(topics_wanted), result.config.filter_limits)) >= 1023
    with pytest.raises(FilterError, match="receives only topic in") as refused:
        permission.joined(filter_of_topics("other"), result.config.filter_limits)
    assert len(str(refused.value)) < 600


@pytest.mark.full
def test_hundreds_of_deny_rules_and_of_rules_with_plus_are_converted(tmp_path: Path) -> None:
    lines = ["user ana", "topic read d/#", *(f"topic deny d/{n}/#" for n in range(200))]
    lines += ["user Küche 2", *(f"topic read d/{n}/+/state" for n in range(600))]
    result = converted(tmp_path, acl="\n".join(lines))
    assert remarks(result, tmp_path) == []
    assert [receives(result, "ana", topic) for topic in ("d/199", "d/199/x", "d/200")] == [False, False, True]
    assert [receives(result, "Küche 2", topic) for topic in ("d/599/x/state", "d/599/x/y/state")] == [True, False]


def test_a_short_acl_keeps_the_default_filter_limits(tmp_path: Path) -> None:
    assert "filters" not in converted(tmp_path).files["broker.yaml"]


def test_users_whose_names_give_the_same_role_name_keep_separate_roles(tmp_path: Path) -> None:
    names = ["灯", "门", "-2", "窗"]
    acl = "".join(f"user {name}\ntopic read {name}\n" for name in names)
    result = converted(tmp_path, passwd="".join(f"{name}:{hashed('x')}\n" for name in names), acl=acl)
    assert [[topic for topic in names if receives(result, name, topic)] for name in names] == [[one] for one in names]


def test_client_id_prefixes_are_not_dropped_from_an_open_listener(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"mosquitto.conf:1: .* so the listener on port 1883 is left out"):
        converted(tmp_path, "clientid_prefixes secret-\nlistener 1883\nallow_anonymous true")


def test_a_replaced_password_does_not_return_if_its_successor_is_unusable(tmp_path: Path) -> None:
    result = converted(tmp_path, passwd=f"{PASSWD}ana:$argon2id$new")
    assert result.users is not None
    assert list(result.users.users) == ["Küche 2"]
