"""The default id of a WorldModule is the one that its source builds to."""

import pytest

from agentworld_control.modules.naming import choose_module_id
from agentworld_sandbox.scripts import module_id_of


def chosen(entry: str, **spec: str) -> str:
    return choose_module_id({"metadata": {"name": "dev-looks"}, "spec": {"source": {"entry": entry}, **spec}})


@pytest.mark.parametrize("entry", ["looks.py", "dev_looks.py", "Dev.Looks.py", "_looks__v2_.py", "a-_b.py"])
def test_a_script_gets_the_id_of_its_build(entry):
    assert chosen(entry) == module_id_of(entry)


@pytest.mark.parametrize("entry", ["looks.wasm", "_.py", ""])
def test_any_other_entry_gets_the_name_of_the_resource(entry):
    assert chosen(entry) == "dev-looks"


def test_a_declared_id_wins():
    assert chosen("looks.py", moduleId="dev-looks") == "dev-looks"
