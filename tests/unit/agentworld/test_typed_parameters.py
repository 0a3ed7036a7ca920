"""``--set`` parses a value according to the type of its parameter."""

import pytest

from agentworld.parameters import Typed
from agentworld_core.errors import InvalidField

pytestmark = pytest.mark.quick


def set_value(layout, declaration, text):
    source = f"from typing import *\nMotto = str | None\nX{declaration}\n"
    names = {}
    exec(layout.with_parameters(source.encode(), {"X": Typed(text)}), names)
    return names["X"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("declaration", "text", "value"),
    [
        *[(": str | None = None", text, text) for text in ("1984", "true", "1e999", "[1]", "{1}", "1_000", "", "hi")],
        *[
            (f": {name} = None", "1984", "1984")
            for name in ("None | str", "Optional[str]", "Union[str, None]", "Motto")
        ],
        (": str | None = None", '"None"', "None"),
        (": str | None = 'hi'", "None", None),
        (": str | None = 'hi'", "null", None),
        (": str = 'hi'", "None", "None"),
        (": Literal['1', '2'] | None = None", "2", "2"),
        (": Literal['all', 1] = 'all'", "1", 1),
        (": int | None = None", "020", 20),
        (" = 10", "020", 20),
        (" = 10", "-07", -7),
        (" = 0.5", "02", 2.0),
        (" = 'a'", "020", "020"),
        (" = None", "020", "020"),
        (" = None", "20", 20),
        (": float = 1", "0.5", 0.5),
        (": Final[str | None] = None", "1984", "1984"),
        (": float | None = 1", "0.5", 0.5),
        (": float | None = 0.5", "None", None),
        (": Optional[float] = None", "02", 2),
        (": int | str = 1", "all", "all"),
        (": Union[int, str] = 1", "2", 2),
        (" = {}", '{"north": true, "true": [null, {"a": false}]}', {"north": True, "true": [None, {"a": False}]}),
        (" = {}", "{'north': True, 1: (false, None)}", {"north": True, 1: (False, None)}),
        (": list[bool] = []", " [true, False]", [True, False]),
        (" = []", r'["a\/b", "\ud83d\ude00"]', ["a/b", "\N{GRINNING FACE}"]),
        (" = 'a'", "[true]", "[true]"),
    ],
)
@pytest.mark.parametrize("layout", ["package"], indirect=True)
def test_value_is_parsed_according_to_the_parameter_type(layout, declaration, text, value):
    assert repr(set_value(layout, declaration, text)) == repr(value)


@pytest.mark.parametrize(
    ("declaration", "text", "message"),
    [
        (" = 10", "1.50", "must be a whole number, not 1.50"),
        (" = 10", "", "must be a whole number, not ''"),
        (": Annotated[int, range(11)] = 1", "020", "must be a whole number from 0 to 10, not 020"),
        (": float = 1", "much", "must be a number, not 'much'"),
        (": float | None = None", "much", "must be a number or null, not 'much'"),
    ],
)
def test_an_error_shows_the_value_as_it_was_typed(layout, declaration, text, message):
    with pytest.raises(InvalidField) as error:
        set_value(layout, declaration, text)
    assert error.value.message == message
