"""`kittiwake sub` waits for the reader of a pipe only while that can help."""

import os

from actors.tools.commands.output_pace import LEAST_BYTES, PAGE_BYTES, OutputPace
from tests.support.conversation import conversation


@conversation
async def test_the_wait_ends_with_the_stream_and_when_another_writer_fills_the_pipe():
    read_end, write_end = os.pipe()
    with open(read_end, "rb"), open(write_end, "wb", buffering=0) as output:
        pace = OutputPace(output)
        assert await pace.next_bytes(lambda: True) == LEAST_BYTES
        pace.wrote(output.write(bytes(LEAST_BYTES)))
        is_open = [False, True, True]
        assert (await pace.next_bytes(is_open.pop) >= PAGE_BYTES, is_open) == (True, [])
        output.write(bytes(2 * PAGE_BYTES))
        assert await pace.next_bytes(lambda: True) >= PAGE_BYTES
