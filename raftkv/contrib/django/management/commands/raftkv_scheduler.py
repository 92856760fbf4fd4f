"""The ``manage.py raftkv_scheduler`` command, which runs each configured schedule in its own thread."""

from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from typing import Any

from django.core.management.base import BaseCommand, CommandError

import raftkv
from raftkv.contrib.django.conf import client
from raftkv.contrib.django.logs import log_failures_to_stderr
from raftkv.contrib.django.schedules import load_schedules
from raftkv.contrib.django.stopping import stop_on_signals

# A signal that another thread receives doesn't wake the main thread, which must run its handler.
_SIGNAL_CHECK_INTERVAL_S = 1.0


class Command(BaseCommand):
    help = "Run RAFTKV_SCHEDULES until SIGTERM. With several schedulers, each run goes to one of them."

    @log_failures_to_stderr()
    def handle(self, *_: Any, **options: Any) -> None:
        if not (schedules := load_schedules()):
            raise CommandError("There is nothing to run. Add a schedule to the setting RAFTKV_SCHEDULES")
        stop_on_signals(client.stop)
        if options["verbosity"]:
            self.stdout.write(f"Running the schedules: {', '.join(schedules)}")
        with ThreadPoolExecutor(len(schedules)) as executor:
            try:
                names_by_future = {executor.submit(run): name for name, run in schedules.items()}
                while names_by_future:
                    for future in wait(names_by_future, _SIGNAL_CHECK_INTERVAL_S, FIRST_EXCEPTION).done:
                        name = names_by_future.pop(future)
                        try:
                            future.result()
                        except (raftkv.RaftkvError, TypeError, ValueError) as error:
                            raise CommandError(f"The schedule {name!r} can't run: {error}") from error
            finally:
                # If one schedule fails, stop the others too.
                client.stop()
