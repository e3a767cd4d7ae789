"""flask_site.py with Starlette and slowapi."""

import os

from limits.strategies import STRATEGIES
from slowapi import Limiter
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

import bus_kv.integrations.limits  # noqa: F401


def limited(strategy):
    limiter = Limiter(
        lambda request: request.query_params["user"], storage_uri=os.environ["ADAPTER_URL"], strategy=strategy
    )

    @limiter.limit(os.environ["LIMIT"])
    def page(request):
        return JSONResponse({"worker": os.getpid()})

    return Route(f"/{strategy}/", page)


app = Starlette(routes=[*map(limited, STRATEGIES)])
