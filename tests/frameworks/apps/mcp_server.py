"""A FastMCP server whose middleware keeps the results of its tool in the store."""

import os
import secrets

from fastmcp import FastMCP
from fastmcp.server.middleware.caching import ResponseCachingMiddleware

from bus_kv.integrations.key_value import BusKVStore

server = FastMCP("tickets", middleware=[ResponseCachingMiddleware(cache_storage=BusKVStore(os.environ["ADAPTER_URL"]))])


@server.tool
def ticket(name: str) -> str:
    """Return another text at each call."""
    return secrets.token_hex()


app = server.http_app(stateless_http=True, json_response=True)
