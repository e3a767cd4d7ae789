"""A Flask site with a limited page for each strategy. The query parameter `user` says whose limit a request uses."""

import os

from flask import Flask, request
from flask_limiter import Limiter
from limits.strategies import STRATEGIES
from werkzeug.middleware.dispatcher import DispatcherMiddleware

import bus_kv.integrations.limits  # noqa: F401


def limited(strategy):
    site, url = Flask(strategy), os.environ["ADAPTER_URL"]
    limiter = Limiter(lambda: request.args["user"], app=site, storage_uri=url, strategy=strategy)
    site.route("/")(limiter.limit(os.environ["LIMIT"])(lambda: {"worker": os.getpid()}))
    site.config["KEEP"] = limiter  # the decorator has only a weak reference
    return site


app = DispatcherMiddleware(Flask(__name__), {f"/{strategy}": limited(strategy) for strategy in STRATEGIES})
