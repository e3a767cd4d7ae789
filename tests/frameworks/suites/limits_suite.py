"""Selects the tests of `limits` for bus_kv. test_suites.py runs it beside that package's folder `tests`."""

import os

import pytest

from bus_kv.integrations.limits import AsyncBusKVStorage, BusKVStorage
from tests import utils

URL = os.environ["ADAPTER_URL"]
for prefix, url in (("", URL), ("async_", f"async+{URL}")):
    for name in ("all_storage", "moving_window_storage", "sliding_window_counter_storage"):
        setattr(utils, prefix + name, pytest.mark.parametrize(("uri", "args", "fixture"), [(url, {}, None)], ids=[""]))

from tests.aio.test_storage import TestConcreteStorages as TestAsyncStorage  # noqa: E402
from tests.aio.test_strategy import TestAsyncFixedWindow, TestAsyncMovingWindow, TestAsyncSlidingWindow  # noqa: E402, F401
from tests.integration.test_concurrency import TestAsyncConcurrency, TestConcurrency  # noqa: E402, F401
from tests.test_storage import TestConcreteStorages as TestStorage  # noqa: E402
from tests.test_strategy import TestFixedWindow, TestMovingWindow, TestSlidingWindow  # noqa: E402, F401

for tests, url, kind in ((TestStorage, URL, BusKVStorage), (TestAsyncStorage, f"async+{URL}", AsyncBusKVStorage)):
    case = pytest.mark.parametrize(("uri", "args", "expected_instance", "fixture"), [(url, {}, kind, None)], ids=[""])
    tests.pytestmark = [case.mark]


@pytest.fixture(autouse=True)
def empty():
    BusKVStorage(URL).reset()
