"""Tests of bus_kv.integrations. They need the frameworks, which only `make test-all` and `make check` install."""
