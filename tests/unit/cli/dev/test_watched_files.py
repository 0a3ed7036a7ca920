"""``dev`` watches the files that the build uses."""

import pytest

from agentworld_cli.dev.session import WatchedFile
from agentworld_supervisor.module_files import dependency_files


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("import math; import prices", ["math", "prices", "taxes"]),
        ("import math, \\\n    prices", ["math", "prices", "taxes"]),
        ("\ufeffif True: from prices import *", ["prices", "taxes"]),
        ("# coding: ascii\rimport größe\r", ["größe"]),
        ('"""\nimport prices\n"""\nimport agentworld, struct', []),
    ],
)
def test_imports_are_found_however_they_are_written(tmp_path, source, names):
    (tmp_path / "prices.py").write_text("def price():\n    import taxes, lake, prices\n")
    (tmp_path / "lake.py").write_bytes(source.encode())
    assert [path.stem for path in dependency_files(tmp_path / "lake.py") if path.parent == tmp_path] == names


def test_each_repair_of_a_failed_build_counts_as_a_save(tmp_path):
    (tmp_path / "lake.py").write_text("import math; import prices")
    saves = WatchedFile(tmp_path / "lake.py", None).saves
    assert [saves.poll() for _ in range(3)] == [False, True, False]
    for name, text in (("prices", "import taxes ("), ("prices", "import taxes"), ("taxes", "TAX = 1")):
        (tmp_path / f"{name}.py").write_text(text)
        assert [saves.poll() for _ in range(3)] == [False, True, False]
