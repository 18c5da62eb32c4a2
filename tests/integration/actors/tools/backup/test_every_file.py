"""A backup has every file that any setting names, and serves without the original's files."""

import asyncio
import inspect
import json
import re
import shutil
import subprocess
import zipfile
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

import actors.services.web
import configs
from actors.broker.edge.settings import EdgeSettings
from actors.tools.backup.archive import ArchiveWriter
from actors.tools.backup.references import ReferencedFiles
from bench.common.brokers import KITTIWAKE
from bench.common.servers import unused_port
from cluster import connect
from cluster.config import Config, Settings
from cluster.config.paths import file_keys
from cluster.config.sinks import KAFKA_FILES
from tests.support.brokers.edge import write_users
from tests.support.clients.cli import kittiwake
from tests.support.users.certificates import Authority
from tests.support.users.tokens import ISSUER, keys, public

FILE_KEYS = {*file_keys(Config), *file_keys(EdgeSettings)}
ERASURE = "lake/_erased/1700000000000000-00.json"


def nested(keys, value):
    for key in reversed(keys):
        value = {key.replace("*", "one"): [value] if key == "listeners" else value}
    return value


@pytest.mark.parametrize("path", sorted(FILE_KEYS - {("users",)}), ids=".".join)
def test_the_file_of_each_setting_is_added(tmp_path, path):
    (tmp_path / "named").write_text("{}")
    with zipfile.ZipFile(tmp_path / "a.zip", "w") as archive:
        files = ReferencedFiles(ArchiveWriter(archive), [])
        text = files.config_text(json.dumps(nested(path, "named")).encode(), tmp_path / "a.yaml")
        assert archive.namelist() == ["files/named"]
    is_s3 = path[-1] == "credentials_file"  # a restored cluster has its output and lake in its own folder
    assert json.loads(text) == nested(path, None if is_s3 else "files/named")


def test_a_file_that_is_not_utf_8_is_backed_up_as_it_is(tmp_path):
    (users := tmp_path / "users.yaml").write_bytes("# Plzeň\nusers: {}\n".encode("cp1250"))
    archive, notes = Mock(), []
    ReferencedFiles(archive, notes).add_users(users)
    archive.add.assert_called_once_with("users.yaml", [users.read_bytes()])
    assert notes == [f"{users}:1: not UTF-8 text; save the file as UTF-8; the backup has the file as it is"]


def test_every_setting_that_is_described_as_a_file_has_that_type():
    def classes(kind=Settings):
        return [one for child in kind.__subclasses__() for one in (child, *classes(child))]

    checked = 0
    for kind in classes():
        for field in msgspec.structs.fields(kind):
            described = re.search(rf"(?m)^{field.name}: (An?|The) [\w' -]{{0,25}}\bfile\b", inspect.getdoc(kind) or "")
            is_named = re.search(r"(^|_)(file|ca|crl|certificate)$", field.name)
            if (described or is_named) and "str" in str(field.type) and not kind.__module__.startswith("cluster.users"):
                checked += 1
                assert (field.encode_name,) in set(file_keys(kind)), f"{kind.__name__}.{field.name}"
    assert checked > 25


def everything(folder):
    """Write a cluster's files, and return its configuration. All its peers are a closed port on loopback."""
    authority, closed = Authority(folder), f"127.0.0.1:{unused_port()}"
    authority.certificate("localhost", "127.0.0.1")
    authority.revoke(authority.certificate("stolen", name="stolen")[0])
    assert kittiwake("tls", "new", "--lanes", "--directory", str(folder / "lanes")).exit_code == 0
    write_users(folder, boss={"receive": "all", "publish": "all"})
    users = json.loads((folder / "users.yaml").read_text())
    users["tokens"] = {"issuer": ISSUER, "audience": "kittiwake", "keys": "jwks.json"}
    users["hook"] = {"url": f"https://{closed}/", "ca": "ca.pem"}
    files = {
        "users.yaml": json.dumps(users),
        "jwks.json": keys(public("ES", "ES256", kid="one")),
        "secret": "boss",
        "token": "a-long-token-for-the-metrics",
        "signing": "whsec_" + "A" * 32,
        "headers": "X-Key: 1",
        "http.url": f"http://{closed}/",
        "https.url": f"https://{closed}/",
        "apprise.url": f"json://{closed}/",
        "postgres.url": f"postgresql://u@{closed}/db",
        "devices.csv": "device,floor\nd1,3\n",
        "policy.yaml": (Path(configs.__path__[0]) / "workers.yaml").read_text(),
        "limits.yaml": (Path(configs.__path__[0]) / "limits.yaml").read_text(),
        "outline.json": (Path(actors.services.web.__path__[0]) / "page/outlines/laro.json").read_text(),
        "areas/yard.wkt": "POLYGON ((24 60, 25 60, 25 61, 24 60))",
        ERASURE: "{}",
    }
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    pair = {"certificate": "server.pem", "key": "server.key"}
    tls = pair | {"client_ca": "ca.pem", "client_crl": "ca.crl"}
    http = {"url_file": "https.url", "headers_file": "headers", "ca_file": "ca.pem"}
    options = dict.fromkeys(KAFKA_FILES, "ca.pem")
    sinks = {
        "webhook": http | {"secret_file": "signing", "proxy_file": "http.url"},
        "alertmanager": http,
        "apprise": {"url_file": "apprise.url"},
        "postgres": {"url_file": "postgres.url", "table": "t"},
        "kafka": {"servers": closed, "topic": "t", "password_file": "secret", "options": options},
    }
    login = {"user": "boss", "password_file": "secret"}
    sink = {"filter": "exists condition and within(lat, lon, @areas/yard.wkt)", **login}
    return {
        "name": "live",
        "data_directory": "data",
        "users": "users.yaml",
        "autoscaler": "policy.yaml",
        "client_port": {"port": 0, "tls": tls},
        "lanes": {"tls": {"ca": "lanes/lanes-ca.pem", "certificate": "lanes/lanes.pem", "key": "lanes/lanes.key"}},
        "metrics": {"port": 0, "token_file": "token"},
        "mqtt": {"port": 0, "devices": {"file": "devices.csv"}, "listeners": [{"port": unused_port(), "tls": tls}]},
        "conditions": {
            "yard": "exists lat then when within(lat, lon, @areas/yard.wkt#1) per van",
            "zones": {"filter": "exists lat then when in_zone(lat, lon, @'areas/yard.wkt') per van"},
        },
        "ngsi": {"ca": "ca.pem", "tls": pair},
        "web": {"port": 0, "ca": "ca.pem", "limits": "limits.yaml", "outline": "outline.json", "tls": pair, **login},
        "pipeline": {"to": "lake", "supervised": False, "postgres": {"url_file": "postgres.url"}},
        "sinks": {kind: {**sink, kind: one, "enabled": kind != "kafka"} for kind, one in sinks.items()},
        "upstream": {"url": f"kittiwakes://{closed}", "ca": "ca.pem", **pair, **login},
    }


def has(document, keys):
    if not keys:
        return True
    if isinstance(document, list) or keys[0] == "*":
        rest, values = (keys, document) if isinstance(document, list) else (keys[1:], document.values())
        return any(has(one, rest) for one in values)
    return keys[0] in document and has(document[keys[0]], keys[1:])


@pytest.mark.live
def test_the_backup_of_a_cluster_with_every_file_serves_on_an_empty_host(tmp_path):
    (old := tmp_path / "old").mkdir()
    settings = everything(old)
    unused = {".".join(one) for one in FILE_KEYS if not has(settings, one)}
    switched_off = {"output.credentials_file", "pipeline.credentials_file", "store.password_file"}
    refused = {f"{server}.tls.{key}" for server in ("web", "ngsi") for key in ("client_ca", "client_crl")}
    assert unused == switched_off | refused
    (old / "broker.yaml").write_text(json.dumps(settings))
    result = kittiwake("backup", str(tmp_path / "b.zip"), "--config", str(old / "broker.yaml"))
    assert result.exit_code == 0, result.stderr
    assert len(result.stderr.splitlines()) == 1, "a warning other than that about the tables"
    shutil.rmtree(old)
    assert kittiwake("restore", str(tmp_path / "b.zip"), "--directory", str(tmp_path / "new")).exit_code == 0
    host = (tmp_path / "new").rename(tmp_path / "moved")
    assert (host / ERASURE).exists()

    async def read_back(url):
        async with connect(url, user="boss", password="boss", ca=str(host / "files/ca.pem")) as client:
            stream = await client.subscribe("exists n")
            await client.publish({"n": 1})
            return (await anext(stream)).attributes["n"]

    command = [*KITTIWAKE, "up", "--config", host / "broker.yaml"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert (url := process.stdout.readline().strip())
            assert asyncio.run(read_back(url)) == 1
        finally:
            process.terminate()
    assert not (tmp_path / "new").exists()
