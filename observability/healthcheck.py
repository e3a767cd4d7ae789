"""`python -m observability.healthcheck [URL]` prints a probe's reply, and exits with 1 if the probe fails.

The container image has no curl, and `bus-kv` starts too slowly to run every few seconds.
"""

import os
import sys
from http.client import HTTPConnection, HTTPException
from urllib.parse import urlsplit

TIMEOUT_S = 5.0


def main() -> int:
    default = f"http://127.0.0.1:{os.environ.get('BUS_KV_METRICS_PORT') or 9464}/readyz"
    url = urlsplit(sys.argv[1] if len(sys.argv) > 1 else default)
    try:
        connection = HTTPConnection(url.netloc, timeout=TIMEOUT_S)
        connection.request("GET", url.path)
        reply = connection.getresponse()
        print(reply.read().decode(errors="replace"), end="")
    except (OSError, HTTPException) as error:
        print(f"{url.geturl()} does not answer: {error}")
        return 1
    return int(reply.status != 200)


if __name__ == "__main__":
    sys.exit(main())
