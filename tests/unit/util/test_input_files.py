"""Arguments are decoded independently of the locale, and unreadable files are reported."""

import errno
import os
import subprocess
import sys

import pytest

from agentworld_core.errors import InvalidField
from agentworld_util.input_files import read_file


def test_argument_is_decoded_as_utf_8_in_any_locale():
    program = (
        "import sys; from agentworld_util.input_files import decode_argument as t; "
        "print(ascii(t(sys.argv[1], field='x')))"
    )
    ascii_only = {**os.environ, "LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    words = [sys.executable, "-c", program, "Grüße".encode()]
    assert subprocess.run(words, env=ascii_only, capture_output=True, check=True).stdout == rb"'Gr\xfc\xdfe'" + b"\n"


def test_oversized_or_unreadable_file_is_reported_with_its_field(tmp_path, text_snapshot):
    (tmp_path / "large").write_bytes(b"12345")
    assert read_file(tmp_path / "large", max_bytes=5) == b"12345"
    with pytest.raises(InvalidField) as caught:
        read_file(tmp_path / "large", max_bytes=4)
    assert "4 bytes" in caught.value.message
    assert caught.value.message == text_snapshot
    with pytest.raises(InvalidField) as caught:
        read_file(tmp_path, field="--file")
    assert os.strerror(errno.EISDIR) in caught.value.message
    assert (caught.value.field, caught.value.value) == ("--file", tmp_path)
