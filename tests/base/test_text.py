"""Users' files become text. These tests also pin `json.detect_encoding`, which Python does not document."""

import io
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from octopii import Config, ConfigError
from octopii.base.text import UNDECODABLE, decode_text, open_text

ENCODINGS = ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"]


@pytest.mark.parametrize("mark", ["", "\ufeff"], ids=["unmarked", "marked"])
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_every_encoding_of_the_manual_is_recognised(encoding, mark):
    """In UTF-16, "一" has a zero byte, so it could make the start of a text look like UTF-32."""
    for text in ("", "\n", "a;", "a一", "#\r\né😀\r\ufeff\ufffd\n"):
        assert decode_text((mark + text).encode(encoding)) == text


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_text_with_a_mark_may_begin_with_any_character(encoding):
    assert decode_text("\ufeff一二".encode(encoding)) == "一二"


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("fault", ["surrogate", "cut off"])
def test_undecodable_bytes_are_found_in_their_place(encoding, fault):
    data = "a\né\ud800b".encode(encoding, "surrogatepass") if fault == "surrogate" else "a\né😀".encode(encoding)[:-1]
    assert UNDECODABLE.split(decode_text(data))[0] == "a\né"


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_short_line_of_an_open_pipe_arrives_at_once(encoding):
    def read_line():
        with open(reading, "rb") as source, open_text(source) as text:
            return text.readline()

    reading, writing = os.pipe()
    with ThreadPoolExecutor() as pool, open(writing, "wb", buffering=0) as sink:
        sink.write(";\n".encode(encoding))
        assert pool.submit(read_line).result(timeout=30) == ";\n"


def test_a_large_file_is_read_in_parts():
    file = io.BytesIO("SELECT 1;\n".encode("utf-16-le") * 100_000)
    with open_text(file) as text:
        assert text.readline() == "SELECT 1;\n"
        assert file.tell() < len(file.getvalue()) / 4


@pytest.mark.parametrize("encoding", [*ENCODINGS, "utf-32"])
def test_a_settings_file_may_have_every_encoding(tmp_path, encoding):
    path = tmp_path / "node.toml"
    path.write_bytes('# Zoë\r\ncall_timeout = "1m"\r\n'.encode(encoding))
    assert Config.from_toml(path).call_timeout == 60


def test_a_settings_file_in_a_code_page_is_refused_with_its_line_and_the_remedy(tmp_path):
    path = tmp_path / "node.toml"
    path.write_bytes('call_timeout = "1m"\r\n# Zoë\r\n'.encode("cp1252"))
    with pytest.raises(ConfigError, match=r"node\.toml: line 2 is not valid text; save the file as UTF-8"):
        Config.from_toml(path)
