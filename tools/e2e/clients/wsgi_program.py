"""A wrapper for ``django_app.py`` that adds a single-key endpoint and a header with the worker's PID."""

import os
from collections.abc import Iterable
from typing import Any

import django_app  # type: ignore[import-not-found]
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django_app import client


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


django_app.urlpatterns.append(path("key", key_page))
