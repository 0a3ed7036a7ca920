import functools
from collections.abc import Iterator

import pytest

from agentworld_core import signing


@pytest.fixture(scope="module", autouse=True)
def signatures_verified_once() -> Iterator[None]:
    """Cache the verdict of libsodium for each key, signature and data. These tests audit the same chains many times."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(signing, "_libsodium_accepts", functools.lru_cache(maxsize=4096)(signing._libsodium_accepts))
        yield
