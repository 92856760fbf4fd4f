"""Tasks for the Django project in ``failed_tasks.py``."""

import time

from django.db import connection
from django.tasks import task

# Long enough that there is still a backlog when the outage starts.
SEND_DURATION_S = 0.1


@task  # type: ignore[untyped-decorator]
def send_invoice(number: int, *, to: str) -> None:
    time.sleep(SEND_DURATION_S)
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO sent VALUES (%s, %s) ON CONFLICT DO NOTHING", [number, to])
