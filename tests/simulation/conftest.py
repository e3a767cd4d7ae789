import gc
from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=True)
def rare_garbage_collection() -> Iterator[None]:
    """A simulation allocates fast, and every full collection would scan all of pytest's objects."""
    thresholds = gc.get_threshold()
    gc.set_threshold(50_000)
    yield
    gc.set_threshold(*thresholds)
