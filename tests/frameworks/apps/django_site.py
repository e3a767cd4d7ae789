"""A Django site that counts visits, in the visitor's session and in the cache."""

import os

from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path

settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    SESSION_ENGINE="bus_kv.integrations.django",
    CACHES={"default": {"BACKEND": "bus_kv.integrations.django.BusKVCache", "LOCATION": os.environ["ADAPTER_URL"]}},
)


def visit(request):
    request.session["visits"] = request.session.get("visits", 0) + 1
    return JsonResponse({"worker": os.getpid(), "own": request.session["visits"], "all": cache.incr("visits")})


urlpatterns = [path("", visit)]
app = get_wsgi_application()
cache.add("visits", 0, timeout=None)  # so the workers inherit an open connection
