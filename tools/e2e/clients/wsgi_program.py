"""A wrapper for ``django_app.py`` that adds pages for a key and a watch, and a header with the PID."""

import os
from collections.abc import Iterable
from itertools import islice
from typing import Any

import django_app  # type: ignore[import-not-found]
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django_app import client

# The server forks its workers while this watch is open.
master_watch = client.watch(prefix="", from_revision=1)
first_keys = [event.key for event in islice(master_watch, 3)]


def changes_page(request: HttpRequest) -> JsonResponse:
    """List the keys of the store's first changes, as this worker and its master have received them."""
    changes = islice(client.watch(prefix="", from_revision=1), int(request.GET["count"]))
    # The watch is abandoned on purpose.
    return JsonResponse({"worker": [event.key for event in changes], "master": first_keys})


def key_page(request: HttpRequest) -> JsonResponse:
    key = request.GET["key"]
    if request.method == "PUT":
        client.put(key, request.GET["value"])
    elif request.method == "DELETE":
        client.delete(key)
    else:
        item = client.get(key)
        return JsonResponse({"value": None if item is None else item.text})
    return JsonResponse({})


def application(environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
    def start(status: str, headers: list[tuple[str, str]]) -> Any:
        return start_response(status, [*headers, ("Worker", str(os.getpid()))])

    body: Iterable[bytes] = django_app.application(environ, start)
    return body


django_app.urlpatterns.extend([path("key", key_page), path("changes", changes_page)])
