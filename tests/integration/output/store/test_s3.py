"""The S3 settings, and every reader but Spark against a real S3-compatible server."""

import asyncio
import contextlib
import json
import random
import socket

import pytest
from click.testing import CliRunner

from actors.broker.storage import store_output
from actors.broker.storage.output_storage import open_storage, output_location
from actors.cli import main
from actors.tools.commands.output import config_for
from cluster.config import config_from, load_config
from cluster.errors import ConfigError
from cluster.output import s3 as s3_module
from cluster.output.disk import open_disk
from cluster.output.errors import ObjectStorageError
from cluster.output.purging import REMOTE_POLL_S
from cluster.output.reader import log_on
from cluster.output.rows import Row, table_of
from cluster.output.verify import verify
from tests.support.output.erasing import erase, stored_text
from tests.support.output.records import SETTINGS, Story
from tests.support.output.s3 import config_file, no_ambient_credentials
from tests.support.output.store import append, seal, take_over
from tests.support.output.written_rows import write_rows
from tests.support.web.history import ACCEPTED_US, public_history, reading, values

__all__ = ["no_ambient_credentials"]


def test_a_given_place_gets_only_the_settings_that_belong_to_it(tmp_path):
    path = config_file(tmp_path, "http://127.0.0.1:1", store={"url": "postgresql://127.0.0.1:1/city"})
    config = load_config(path)
    parameters = f"?endpoint_override=http://127.0.0.1:1&region=us-east-1&credentials_file={tmp_path}/s3.ini"
    assert output_location(config) == config.output.path + parameters
    assert config_for(f"{config.output.path}/", path) == config
    for place, expected in (("s3://city/old", parameters), ("s3://town/old", ""), ("s3://city/a?region=b", "")):
        chosen = config_for(place, path)
        assert (output_location(chosen), chosen.store.url) == (place + expected, None)


def test_s3_settings_need_an_s3_path():
    with pytest.raises(ConfigError, match=r"output\.endpoint: has no effect"):
        config_from({"output": {"path": "output", "endpoint": "http://127.0.0.1:1"}})


@pytest.mark.parametrize(
    ("query", "expected"),
    [("", "of the bucket"), ("?region=given", "given"), ("?endpoint_override=127.0.0.1:1", "of the environment")],
)
def test_the_environment_does_not_override_the_region_of_an_amazon_bucket(query, expected, monkeypatch):
    monkeypatch.setenv("AWS_REGION", "of the environment")
    monkeypatch.delenv("AWS_ENDPOINT_URL", raising=False)
    monkeypatch.setattr(s3_module.pafs, "resolve_s3_region", lambda _: "of the bucket")
    monkeypatch.setattr(s3_module.pafs, "S3FileSystem", dict)
    assert open_disk(f"s3://city/matched{query}").system["region"] == expected


def test_keys_in_the_environment_bypass_the_search_that_asks_the_metadata_service(monkeypatch):
    monkeypatch.setattr(s3_module.pafs, "S3FileSystem", dict)
    uri = "s3://city/matched?endpoint_override=127.0.0.1:1"
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
    assert "access_key" not in open_disk(uri).system
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    monkeypatch.setenv("AWS_SESSION_TOKEN", "token")
    assert open_disk(uri).system.items() >= {
        ("access_key", "key"),
        ("secret_key", "secret"),
        ("session_token", "token"),
    }


@pytest.mark.full
def test_a_refused_connection_and_bad_credentials_files_are_reported(tmp_path):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        location = output_location(load_config(config_file(tmp_path, f"http://127.0.0.1:{closed.getsockname()[1]}")))
        with pytest.raises(ObjectStorageError, match=r"^s3://city/.*NETWORK_CONNECTION"):
            open_disk(location).names("")
        (tmp_path / "s3.ini").write_text("hunter2")
        with pytest.raises(ObjectStorageError, match=r"must have a section \[default\]") as raised:
            open_disk(location).names("")
        assert "hunter2" not in str(raised.value)
        (tmp_path / "s3.ini").unlink()
        with pytest.raises(ObjectStorageError, match="No such file"):
            open_disk(location).read("file")


@pytest.mark.slow
def test_the_commands_work_from_a_machine_without_data(s3, store_url, tmp_path, monkeypatch):
    path = config_file(tmp_path, s3.endpoint, s3.access_key, s3.secret_key, store={"url": store_url})

    def run(*arguments):
        done = CliRunner().invoke(main, ["output", *arguments, "--config", path], catch_exceptions=False)
        assert done.exit_code == 0, done.output
        return done.stdout.splitlines()

    story = Story(random.Random(1))
    with contextlib.closing(open_storage(load_config(path))) as storage:
        writer = take_over(storage, 1).writer
        append(writer, story, 1)
        seal(writer)
        sealed = len(story.written)
        append(writer, story, 1)
        writer.sync()
    assert run("ls")[-1] == f"slot 1: offsets 0 up to before {sealed}"
    assert run("verify")[0].endswith(f"{len(story.written) - sealed} rows wait to be sealed")
    monkeypatch.setattr(store_output, "ABANDONED_S", 0.0)
    assert [(row["publisher"], row["sequence"]) for row in map(json.loads, run("tail", "-n", "99"))] == story.written
    assert run("compact") == ["slot 1: 0 rows sealed, 2 segments are 1"]
    assert run("verify") == [f"{len(story.written)} rows in 1 segment, 0 problems"]
    assert not (tmp_path / "data").exists()


@pytest.mark.slow
def test_the_history_is_read_from_s3(s3, tmp_path):
    config = load_config(config_file(tmp_path, s3.endpoint, s3.access_key, s3.secret_key))
    rows = [Row(0, 1, "city", 1, n, None, ACCEPTED_US, ACCEPTED_US, reading(3600 * n, n), [], []) for n in (1, 2)]
    write_rows(open_disk(output_location(config)), 0, rows)
    with contextlib.closing(public_history(config, ["no2"])) as history:
        assert asyncio.run(values(history)) == [1, 2]


@pytest.mark.slow
def test_a_wrong_key_is_reported(s3, tmp_path):
    config = load_config(config_file(tmp_path, s3.endpoint, s3.access_key, "wrong"))
    with pytest.raises(ObjectStorageError, match=r"SIGNATURE|ACCESS_DENIED"):
        open_disk(output_location(config)).names("")


@pytest.mark.slow
@pytest.mark.parametrize("has_store", [False, True])
def test_erased_readings_leave_the_bucket(s3, store_url, tmp_path, has_store):
    more = {"store": {"url": store_url}} if has_store else {}
    path = config_file(tmp_path, s3.endpoint, s3.access_key, s3.secret_key, **more)
    with contextlib.closing(open_storage(load_config(path))) as storage:
        with contextlib.closing(take_over(storage, 1)) as log:
            disk, tidying, now_s = storage.disk, log.writer.tidying, ACCEPTED_US / 1e6
            rows = [
                Row(n, 1, "city", 1, n, None, ACCEPTED_US, ACCEPTED_US, reading(n, n, name), [], [])
                for n, name in enumerate(("anna", "bo", "carl"))
            ]
            log.writer.log.seal(table_of(1, rows), 3)
            tidying.step(now_s)
            erase(disk, "anna", until_us=ACCEPTED_US)
            assert [table["offset"].to_pylist() for table in log_on(disk).rows(1, 0, 3)] == [[1, 2]]
            for waited_s in (REMOTE_POLL_S, REMOTE_POLL_S + SETTINGS.grace_s):
                tidying.step(now_s + waited_s)
            assert ("anna" in stored_text(disk), "'bo'" in stored_text(disk)) == (False, True)
        done = CliRunner().invoke(main, ["pipeline", "erase", "bo", "--config", path], catch_exceptions=False)
        assert "have left the files" in done.stdout
        assert ("'bo'" in stored_text(disk), "carl" in stored_text(disk)) == (False, True)
        assert verify(disk, storage.write_ahead) == (3, 1, [])
