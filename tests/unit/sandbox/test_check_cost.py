"""A dry run may name one artifact 32 times and may be repeated, so each artifact is examined only once."""

from contextlib import suppress

import pytest

from agentworld_core.world.modules.sandbox import InvalidModule
from tests.unit.sandbox.wat import module
from tests.work import count_lines

EMPTY_SECTIONS = b"\0\1\0" * 1000


@pytest.mark.parametrize("code", [module(), module(alloc="")], ids=["valid", "without alloc"])
def test_the_second_check_of_an_artifact_does_not_read_or_compile_it(sandbox, code):
    def check() -> None:
        with suppress(InvalidModule):
            sandbox.check(code + EMPTY_SECTIONS, ("reduce",))

    assert count_lines(check) > 1000
    assert count_lines(check) < 100


def test_a_refused_artifact_is_refused_again_with_the_same_error(sandbox):
    errors = []
    for _ in range(2):
        with pytest.raises(InvalidModule) as raised:
            sandbox.check(module("(i64.const 7)", alloc=""), ("reduce",))
        errors.append(raised.value.as_dict())
    assert errors[0] == errors[1]
    assert errors[0]["field"] == "alloc"
