"""A single-file Django site for the web server tests. It also works with the last release."""

import logging
import time

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, JsonResponse
from django.urls import path

import raftkv

logging.basicConfig(level=logging.INFO, format="[%(process)d] %(levelname)s %(message)s")
log = logging.getLogger(__name__)

client = raftkv.Client()  # shared by all threads, and inherited by forked workers
config = client.view("config/")


@config.on_change
def log_settings(items: dict[str, raftkv.Item]) -> None:
    log.info("Settings: %s", {key: item.text for key, item in items.items()})


def home(request: HttpRequest) -> JsonResponse:
    """Serve the greeting from the local view, which also works during a raftkv outage."""
    return JsonResponse({"greeting": config.value("config/greeting", b"hello").decode()})


def report(request: HttpRequest) -> JsonResponse:
    """Render a report. At most two are rendered concurrently, across all workers and hosts."""
    try:
        with client.semaphore("reports", 2, wait=20):
            render()
        return JsonResponse({"number": client.increment("reports/count").value})
    except raftkv.RaftkvError as error:
        log.warning("No report: %s", error)
        return JsonResponse({"error": "Try again later."}, status=503)


def render() -> None:
    log.info("Rendering begins")
    time.sleep(0.05)  # the expensive work
    log.info("Rendering ends")


urlpatterns = [path("", home), path("report", report)]
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"])
application = get_wsgi_application()
