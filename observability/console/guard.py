"""Decides which HTTP requests reach the console (G1 to G3 in docs/invariants.md)."""

from __future__ import annotations

import base64
import re
import secrets
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_address

from starlette.datastructures import Headers
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

_HOST = re.compile(r"(\[[0-9a-f:.]+\]|[^:]+)(:\d+)?")
_IP = re.compile(r"\[.*\]|\d+\.\d+\.\d+\.\d+")
_HEADERS = [
    (
        b"content-security-policy",
        b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        b"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        b"require-trusted-types-for 'script'; trusted-types escaped",
    ),
    (b"x-content-type-options", b"nosniff"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"referrer-policy", b"no-referrer"),  # addresses contain keys and queries
    (b"cache-control", b"no-store"),
]


@dataclass(frozen=True, slots=True)
class Rules:
    names: set[str]
    """The host names under which the console answers, besides IP addresses."""
    proxies: list[IPv4Network | IPv6Network]
    """If not empty, the only peers that may connect."""
    login: bytes
    """`user:password`, or empty for no login."""


class AccessGuard:
    """ASGI middleware around the whole application."""

    def __init__(self, app: ASGIApp, rules: Rules) -> None:
        self._app, self._rules = app, rules
        self._authorization = b"Basic " + base64.b64encode(rules.login)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message["headers"], *_HEADERS]
            await send(message)

        await (self._refusal(scope) or self._app)(scope, receive, send_with_headers)

    def _refusal(self, scope: Scope) -> PlainTextResponse | None:
        rules, headers = self._rules, Headers(scope=scope)
        peer = ip_address(scope["client"][0])
        if rules.proxies and not any(peer in network for network in rules.proxies):
            return PlainTextResponse(f"{peer} is not a --proxy of this console", 403)

        # G2: a foreign site can point its own name at this address, but it cannot pose as an IP address.
        host = _HOST.fullmatch(headers.get("host", "").lower())
        if host is None or not (host[1] in rules.names or _IP.fullmatch(host[1])):
            return PlainTextResponse("unknown host name: start the console with --name HOST", 421)

        given = headers.get("authorization", "").encode("latin-1")
        if rules.login and not secrets.compare_digest(given, self._authorization):
            challenge = {"www-authenticate": 'Basic realm="bus_kv", charset="UTF-8"'}
            return PlainTextResponse("log in to use the console", 401, challenge)

        # G3: a browser lets a foreign site set a header only after a CORS preflight, which is never granted.
        is_foreign = headers.get("sec-fetch-site", "none") not in ("same-origin", "none")
        is_marked = scope["method"] in ("GET", "HEAD") or "x-bus-kv-console" in headers
        if not is_marked or (is_foreign and scope["path"].startswith("/api/")):
            return PlainTextResponse("only the console's own page may send this request", 403)
        return None
