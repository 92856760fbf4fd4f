"""Calls of either client whose background work can't start."""

from datetime import timedelta

# Each mistake, by a part of its error message.
MISTAKES = {
    "Europe/Berln": lambda client: client.schedule("a", "@daily", lambda _: None, timezone="Europe/Berln"),
    "not a cron expression": lambda client: client.schedule("a", "daily", lambda _: None),
    "needs a cron expression": lambda client: client.schedule("a", 300, lambda _: None),
    "whole number of seconds": lambda client: client.schedule("a", timedelta(seconds=1.5), lambda _: None),
    "work(run)": lambda client: client.schedule("a", "@daily", lambda: None),
    "work(leadership": lambda client: client.run_as_leader("a", lambda: None),
    "work(job)": lambda client: client.queue("a").work(lambda: None),
    "concurrency must be": lambda client: client.queue("a").work(lambda _: None, concurrency=0),
    "invalid name": lambda client: client.work({"{": lambda _: None}),
}
