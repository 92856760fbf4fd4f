"""Test data in the format in which a scheduler stores a schedule."""

import json

LONG_AGO = "2001-01-01T00:00:00+00:00"


def schedule_keys(name: str, *statuses: str) -> dict[str, bytes]:
    """Return the keys and values of an overdue schedule with one run per status."""
    state = {"cron": "0 0 1 1 *", "timezone": "UTC", "last": 1, "runs": len(statuses)}
    documents = {"state": state | {"next": {"after": 1, "due": LONG_AGO}}}
    for number, status in enumerate(statuses, 1):
        documents[f"runs/{number:012}"] = {
            "due": LONG_AGO,
            "started": LONG_AGO,
            "process": "p",
            "status": status,
        }
    return {
        f"schedules/{{{name}}}/{key}": json.dumps(document).encode() for key, document in documents.items()
    }
