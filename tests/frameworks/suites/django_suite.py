"""Selects Django's tests of caches and sessions for bus_kv. test_suites.py runs it beside Django's folder `tests`."""

import os

import django
from django.conf import settings
from django.core.cache import caches
from django.db import connection
from django.test import SimpleTestCase, TestCase, override_settings
from django.test.utils import setup_test_environment

from bus_kv.integrations.django import SessionStore

settings.configure(
    SECRET_KEY="suite",
    USE_TZ=False,
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3"}},
    INSTALLED_APPS=["django.contrib.sessions", "cache", "sessions_tests"],
)
django.setup()
setup_test_environment()
connection.creation.create_test_db(verbosity=0)

from cache import tests as cache_tests  # noqa: E402
from sessions_tests import tests as session_tests  # noqa: E402

BASE = {"BACKEND": "bus_kv.integrations.django.BusKVCache", "LOCATION": os.environ["ADAPTER_URL"]}
in_bus_kv = override_settings(CACHES=cache_tests.caches_setting_for_tests(BASE, exclude={"cull", "zero_cull"}))


@in_bus_kv
class Cache(cache_tests.BaseCacheTests, TestCase):
    def tearDown(self):
        for alias in settings.CACHES:  # `clear` spares other prefixes
            caches[alias].clear()


@in_bus_kv
class Sessions(session_tests.SessionTestsMixin, SimpleTestCase):
    backend = SessionStore


@in_bus_kv
class SessionsInCache(session_tests.CacheSessionTests):
    pass


@in_bus_kv
class SessionsInCacheAndDatabase(session_tests.CacheDBSessionTests):
    pass
