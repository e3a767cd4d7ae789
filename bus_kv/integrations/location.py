"""Where an adapter keeps its keys: a cluster, a keyspace and a prefix. All adapters take the same settings."""

from __future__ import annotations

import math
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from hashlib import sha256
from typing import Any, TypeAlias, TypeVar
from urllib.parse import parse_qsl, unquote

import bus_kv

T = TypeVar("T")
Keys: TypeAlias = "bus_kv.KeyspaceHandle[bytes, Any]"

TIMEOUT_S = 3.0
"""Outlasts a failover and the loss of a machine, but frees a web worker soon in an outage."""
KEY_BYTES_MAX = 4096
PAGE_KEYS = 1000
_TTL_S_MAX = 100 * 365 * 86_400

_URL = re.compile(r"(?P<servers>(?:://|[^/?])*+)(?:/(?P<keyspace>[^/?@]*))?(?:\?(?P<query>[^@]*))?")
_SERVER = re.compile(r"(?:(?P<scheme>[\w+]+)://)?(?:(?P<login>.*)@)?(?P<address>.*)")
_SCHEMES = {"buskv": "nats", "buskv+tls": "tls"}

_clients: dict[str, bus_kv.SharedClient] = {}
"""By their settings. Django makes a backend for each thread, and for each request under ASGI."""


class Location:
    """The parsed settings of an adapter. Creating one sends nothing. Raises ValueError or TypeError for a wrong one.

    `url` is `nats://user:password@host:4222,host2:4222/keyspace?option=value`; each part is optional. The options are
    `keyspace`, `prefix`, and those of `bus_kv.connect`. `options` override the URL, and the `BUS_KV_*` variables
    fill in the rest. With `is_ordered`, the first call raises ValueError if the keyspace has the policy "hash".
    """

    def __init__(self, url: str | None, options: dict[str, Any], *, prefix: str, is_ordered: bool = False) -> None:
        settings = {"timeout_s": TIMEOUT_S, **_parse_url(url or ""), **options}
        self.keyspace: str = settings.pop("keyspace", "default")
        self.prefix: str = settings.pop("prefix", prefix)
        if not (isinstance(self.prefix, str) and self.prefix):
            raise ValueError("prefix must be text and not empty, because an adapter may delete all keys with it")
        if isinstance(settings["timeout_s"], str):
            try:
                settings["timeout_s"] = float(settings["timeout_s"])
            except ValueError:
                raise ValueError(f"timeout_s must be a number of seconds, not {settings['timeout_s']!r}") from None
        self.value_bytes_max = 0
        """Known while a function runs."""
        self._settings, self._name, self._checks_order = settings, repr(sorted(settings.items())), is_ordered
        self._client()

    def run(self, work: Callable[[Keys], Awaitable[T]]) -> T:
        """Return the result of `await work(keyspace)`, which runs in the client's thread."""
        return self._client().run(lambda db: self._in_keyspace(db, work))

    async def arun(self, work: Callable[[Keys], Awaitable[T]]) -> T:
        return await self._client().arun(lambda db: self._in_keyspace(db, work))

    def key(self, name: str) -> bytes:
        """Return the key for a name of any length, which may come from a web request."""
        key = (self.prefix + name).encode(errors="surrogatepass")
        return key if len(key) <= KEY_BYTES_MAX else key[: KEY_BYTES_MAX - 64] + sha256(key).hexdigest().encode()

    def _client(self) -> bus_kv.SharedClient:
        # No mutex, which a fork could inherit locked. The loser of a race has not started, and is dropped.
        return _clients.get(self._name) or _clients.setdefault(self._name, bus_kv.SharedClient(**self._settings))

    async def _in_keyspace(self, db: bus_kv.Client, work: Callable[[Keys], Awaitable[T]]) -> T:
        if self._checks_order:
            keyspace = (await db.map(cached=True)).keyspaces.get(self.keyspace)
            keyspace = keyspace or (await db.map()).keyspaces.get(self.keyspace)
            if keyspace is not None and keyspace.policy == "hash":
                raise ValueError(f"the keyspace {self.keyspace} has the policy hash: use one whose scans are in order")
            self._checks_order = keyspace is None
        self.value_bytes_max = db.sizes.value
        return await work(db.keyspace(self.keyspace))


def disconnect() -> None:
    """Close the connections of all adapters in this process, for example after a test. A later call connects again."""
    while _clients:
        _clients.popitem()[1].close()


def _parse_url(url: str) -> dict[str, Any]:
    parts = _URL.fullmatch(url)
    if parts is None:  # the message omits the URL, which may have a password
        raise ValueError(
            "write the URL as nats://host:4222/keyspace?option=value, and percent-encode / ? , and @ in its parts"
        )
    settings: dict[str, Any] = dict(parse_qsl(parts["query"] or "", keep_blank_values=True))
    if parts["keyspace"]:
        settings["keyspace"] = parts["keyspace"]
    servers, scheme, token = [], "nats", ""
    for text in parts["servers"].split(","):
        server = _SERVER.fullmatch(text.strip())
        assert server is not None
        scheme = (server["scheme"] or scheme).removeprefix("async+")
        user, has_password, password = (server["login"] or "").partition(":")
        if has_password:
            settings |= {"user": unquote(user), "password": unquote(password)}
        elif user:
            token = f"{user}@"
        if server["address"]:
            servers.append(f"{_SCHEMES.get(scheme, scheme)}://{token}{server['address']}")
        elif scheme.endswith("tls"):
            raise ValueError("a URL that asks for TLS must name its servers")
    return settings | ({"servers": servers} if servers else {})


def as_ttl_ms(seconds: float | None) -> int | None:
    """Convert a framework's TTL. The result is 0 if the time has passed."""
    return None if seconds is None else max(0, math.ceil(min(seconds, _TTL_S_MAX) * 1000))


def escaped(label: object) -> str:
    """Return a part of a key that has no slash."""
    return str(label).replace("%", "%25").replace("/", "%2F")


async def in_pages(items: AsyncIterator[T], size: int = PAGE_KEYS) -> AsyncIterator[list[T]]:
    page: list[T] = []
    async for item in items:
        page.append(item)
        if len(page) == size:
            yield page
            page = []
    if page:
        yield page
