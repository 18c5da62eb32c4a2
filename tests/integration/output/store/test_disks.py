"""Every implementation of `Disk` behaves like the simulated disk on which the crash tests run."""

import random
import uuid

import pytest

from actors.broker.storage.waiting import once
from cluster.output.disk import LocalDisk, open_disk, write_whole
from cluster.output.manifest import slot_folder
from tests.support.output.disks import Disk
from tests.support.selection import slow

FOLDER = slot_folder(1)
NAMES = ["a", "a0", "b%", "é"]


@pytest.fixture(params=["local", "store", slow("s3")])
def reopen(request, tmp_path):
    """A function that opens the same disk each time, as a new process would."""
    if request.param == "local":
        return lambda: LocalDisk(tmp_path)
    if request.param == "store":
        output = request.getfixturevalue("machine")()
        output.join()
        return lambda: output._acquire(1, 0, once)
    s3 = request.getfixturevalue("s3")
    uri = f"s3://{s3.bucket}/{uuid.uuid4().hex}?endpoint_override={s3.endpoint}"
    return lambda: open_disk(uri)


def change(disk, rng):
    name, other = rng.sample(NAMES, 2)
    path, what = f"{FOLDER}/{name}", rng.choice(["create", "append", "append", "rename", "remove", "whole"])
    if what == "whole":
        write_whole(disk, FOLDER, name, rng.randbytes(rng.randrange(9)))
    elif what == "remove":
        disk.remove(path)
    elif what == "rename":
        if disk.size(path) >= 0:
            disk.rename(path, f"{FOLDER}/{other}")
    else:
        file = getattr(disk, what)(path)
        for _ in range(rng.randrange(5)):
            file.write(rng.randbytes(rng.randrange(9)))
            if rng.random() < 0.3:
                file.sync()
            if rng.random() < 0.3:
                file.cut(rng.randint(0, file.position))
        file.close()


def contents(disk):
    paths = [f"{FOLDER}/{name}" for name in disk.names(FOLDER)]
    return {path: (disk.size(path), disk.read(path)) for path in paths}


def test_random_operations_leave_the_same_files(reopen):
    model, disk = Disk(), reopen()
    write_whole(disk, FOLDER, "first", b"1")
    write_whole(model, FOLDER, "first", b"1")
    for seed in range(80):
        change(model, random.Random(seed))
        change(disk, random.Random(seed))
        if seed % 8 == 7:
            disk.sync_folder(FOLDER)
            disk = reopen()
        if seed % 4 == 3:
            assert contents(disk) == contents(model), seed
    assert disk.names("_kittiwake") == ["slot-00001"]
    assert disk.names("missing") == []
    assert disk.size(f"{FOLDER}/missing") == -1
    with pytest.raises(FileNotFoundError):
        disk.read(f"{FOLDER}/missing")
