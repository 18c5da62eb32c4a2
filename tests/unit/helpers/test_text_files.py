"""Tests that a file is UTF-8 unless its encoding is named, and that an error gives the line."""

import pytest

from cluster.helpers.text_files import EncodingError, TextDecoder, read_text


def decoded(content, encoding=None, size=1 << 20):
    decoder = TextDecoder("f", encoding)
    chunks = [content[at : at + size] for at in range(0, len(content), size)]
    return "".join(decoder.decode(chunk, is_last=not chunk) for chunk in [*chunks, b""])


@pytest.mark.parametrize("size", [1, 2, 3, 1000])
@pytest.mark.parametrize("encoding", [None, "utf-8", "utf-16-le", "utf-16-be", "gb18030"])
@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_the_byte_order_mark_is_removed(mark, encoding, size):
    assert decoded(f"{mark}Plzeň\n".encode(encoding or "utf-8"), encoding, size) == "Plzeň\n"


@pytest.mark.parametrize("size", [1, 2, 3, 1000])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    ("encoding", "written", "invalid"),
    [(None, "utf-8", b"\xf2\n"), (None, "utf-8", b"\xc5"), ("utf-16", "utf-16-be", b"\xdc\x00\0\n")],
)
def test_the_error_has_the_line_however_the_file_is_split(encoding, written, invalid, end, size):
    with pytest.raises(EncodingError, match=r"^f:3: not (UTF-8|utf-16) text; save the file as UTF-8$"):
        decoded(f"\ufeffň{end}b{end}Plze".encode(written) + invalid, encoding, size)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_wide_characters_are_not_taken_for_utf_8(encoding):
    with pytest.raises(EncodingError, match="f:1: not UTF-8"):
        decoded("a,b\n1,2\n".encode(encoding))


@pytest.mark.parametrize("encoding", ["ansi-ish", "hex", "rot13", "undefined", "\0"])
def test_an_unknown_encoding_is_refused(encoding):
    with pytest.raises(EncodingError, match="f: unknown encoding"):
        TextDecoder("f", encoding)


def test_a_file_from_windows_reads_like_any_other(tmp_path):
    (tmp_path / "f").write_bytes("a\r\nň\r\n".encode("utf-8-sig"))
    assert read_text(tmp_path / "f") == "a\nň\n"
