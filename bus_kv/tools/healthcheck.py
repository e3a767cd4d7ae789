"""`bus-kv healthcheck`, a client for the probes of a server. The container image has no curl.

It imports only the standard library, because it runs every few seconds.
"""

import os
from http.client import HTTPConnection, HTTPException
from urllib.parse import urlsplit

TIMEOUT_S = 5.0


def probe(url: str = "") -> int:
    """Print the probe's reply, and return the exit code."""
    url = url or f"http://127.0.0.1:{os.environ.get('BUS_KV_METRICS_PORT') or 9464}/readyz"
    try:
        address = urlsplit(url)
        connection = HTTPConnection(address.netloc, timeout=TIMEOUT_S)
        connection.request("GET", address.path)
        reply = connection.getresponse()
        print(reply.read().decode(errors="replace"), end="")
    except (OSError, HTTPException, ValueError) as error:
        print(f"{url} does not answer: {error}")
        return 1
    return int(reply.status != 200)
