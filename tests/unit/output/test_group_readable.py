"""`output.group_readable` applies to existing files, and to those that any process adds."""

import stat

from actors.broker.storage.output_lock import join_output
from cluster.output.reader import open_log
from tests.support.brokers.edge import edge_config
from tests.support.output.rows import DAY_US, NOON_US, append, readings


def test_the_group_can_read_exactly_while_the_setting_is_on(tmp_path):
    folder = tmp_path / "output"

    def start(readable):
        join_output(edge_config(tmp_path, output={"path": "output", "group_readable": readable})).close()

    def group_bits():
        files = [folder / one.path for one in open_log(folder).segments()] + list(folder.rglob("manifest-*"))
        paths = {one for file in files for one in (file, *file.parents) if one.is_relative_to(folder)}
        return {(one.is_dir(), one.stat().st_mode & stat.S_IRWXG & ~stat.S_IWGRP) for one in paths}

    append(folder, 0, readings(0, 5))
    start(True)
    append(folder, 1, readings(5, 5, time_us=NOON_US + DAY_US))
    assert group_bits() == {(True, 0o050), (False, 0o040)}
    start(False)
    append(folder, 0, readings(10, 5))
    assert group_bits() == {(True, 0), (False, 0)}
