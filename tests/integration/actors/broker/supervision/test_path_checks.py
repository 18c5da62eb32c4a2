"""The checks of paths, against real sockets, PostgreSQL and S3."""

import socket

from msgspec.structs import replace

from actors.broker.storage.postgres import Postgres
from actors.broker.supervision.path_checks import PathChecker
from cluster.config import Config, LaneSettings, OutputSettings, RaySettings
from cluster.health.paths import OBJECTS, STORE
from tests.integration.actors.broker.storage.contract.conftest import configured
from tests.support.brokers.shells import LOOPBACK
from tests.support.conversation import conversation
from tests.support.lanes import OTHER_MACHINE, new_files
from tests.support.output.s3 import read_only_bucket

HERE = RaySettings(lane_host=LOOPBACK)


@conversation
async def test_a_lane_check_needs_the_right_certificates_at_both_ends(tmp_path):
    ours, foreign = new_files(tmp_path / "ours"), new_files(tmp_path / "foreign")

    def checker(files, host=LOOPBACK):
        return PathChecker(Config(lanes=LaneSettings(tls=files), ray=RaySettings(lane_host=host)))

    listener = checker(ours, OTHER_MACHINE)
    address = await listener.await_checks()
    assert await listener.await_checks() == address
    assert await checker(ours).check_lane(*address) == ""
    assert "certificate verify failed" in await checker(foreign).check_lane(*address)
    assert await checker(replace(foreign, ca=ours.ca)).check_lane(*address)  # only the listener objects
    listener._close()
    assert await checker(ours).check_lane(*address)


@conversation
async def test_the_store_check_fails_on_a_server_that_only_reads(tmp_path, store_url):
    config = replace(configured(tmp_path, store_url), ray=HERE)
    postgres = Postgres(config)
    postgres.create()
    assert await PathChecker(config).check_service(STORE) == ""
    ((name,),) = postgres.run(("SELECT current_database()", ()))
    postgres.run((f"ALTER DATABASE {name} SET default_transaction_read_only = on", ()))
    postgres.close()
    assert "read-only" in await PathChecker(config).check_service(STORE)


@conversation
async def test_the_object_storage_check_fails_without_an_answer_and_for_a_local_folder(tmp_path, s3):
    async def check(**output):
        config = Config(output=OutputSettings(**output), ray=HERE, data_directory=str(tmp_path))
        return await PathChecker(config).check_service(OBJECTS)

    path = f"s3://{s3.bucket}/checked"
    assert await check(path=path, endpoint=s3.endpoint) == ""
    with socket.socket() as closed:
        closed.bind((LOOPBACK, 0))
        assert await check(path=path, endpoint=f"http://{LOOPBACK}:{closed.getsockname()[1]}")
    assert await check(path=str(tmp_path / "matched")) == "the output is a local folder"


@conversation
async def test_the_object_storage_check_fails_on_a_machine_that_can_only_read(tmp_path, monkeypatch):
    with read_only_bucket(monkeypatch) as (endpoint, _):
        output = OutputSettings(path="s3://city/checked", endpoint=endpoint)
        config = Config(output=output, ray=HERE, data_directory=str(tmp_path))
        assert "s3://city/checked" in await PathChecker(config).check_service(OBJECTS)
