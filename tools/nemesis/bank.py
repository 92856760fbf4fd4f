"""The bank workload: transactions transfer money between accounts, and increment counters.

Each transaction also writes its id to a per-client key, so the change log shows which transactions were
applied, and when. Each must be applied atomically, at most once, and at the revision in its response.
Transactions with an idempotency key are retried through other nodes, even after a response, and all responses
must be equal. Transfers don't change the total, so all reads of the accounts at one revision must have the
same sum.
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from raftkv.verify.history import RecordedOutcome
from tools.harness.cluster import ProcessCluster
from tools.nemesis.change_log import Change, ChangeLog
from tools.nemesis.client import WorkloadClient
from tools.nemesis.final_state import ItemsByKey
from tools.nemesis.request_log import PREFIX, LoggedRequest, RevisionTimes, select_requests

KEYS = f"{PREFIX}{{bank}}/"  # tagged, because a transaction's keys must be in one shard
ACCOUNTS = [f"{KEYS}account/{number}" for number in range(6)]
COUNTERS = [f"{KEYS}counter/{number}" for number in range(2)]
TXN_ID_PREFIX = f"{KEYS}done/"
INITIAL_BALANCE = 100
TOTAL = INITIAL_BALANCE * len(ACCOUNTS)
PAUSE_S = 0.04
MAX_ATTEMPTS = 6
EXTRA_RETRY_PROBABILITY = 0.2  # probability of a retry after a response
SETUP_CLIENT = "set-up"


def build_transaction(params: Mapping[str, Any]) -> dict[str, Any]:
    """Build the JSON document of a transaction.

    Args:
        params: The transaction's ``id``; the ``amounts`` to add, by key; and optionally ``if_unchanged``, a
            key and its expected mod_revision. If that key has changed, the transaction reads all accounts
            instead.
    """
    condition = params.get("if_unchanged")
    increments = [{"increment": {"key": key, "by": amount}} for key, amount in params["amounts"].items()]
    return {
        "if": [{"key": condition[0], "target": "mod_revision", "value": condition[1]}] if condition else [],
        "then": [*increments, {"put": {"key": id_key(params["id"]), "value": params["id"]}}],
        "else": [{"get": {"prefix": f"{KEYS}account/"}}],
    }


def id_key(transaction_id: str) -> str:
    """Return the key that holds the id of the client's last transaction."""
    return f"{TXN_ID_PREFIX}{transaction_id.rpartition('-')[0]}"


async def create_accounts(cluster: ProcessCluster) -> LoggedRequest:
    """Create the accounts, once the cluster accepts transactions. Raise AssertionError on timeout."""
    params = {"id": f"{SETUP_CLIENT}-0", "amounts": dict.fromkeys(ACCOUNTS, INITIAL_BALANCE)}
    completed: list[LoggedRequest] = []

    async def try_create() -> bool:
        call_time = time.monotonic()
        leader = await cluster.leader()
        response = await cluster.request(
            "POST",
            leader,
            "/v1/txn",
            json=build_transaction(params),
            headers={"Idempotency-Key": SETUP_CLIENT},
        )
        if response.status == 200:
            completed.append(
                LoggedRequest(
                    SETUP_CLIENT,
                    "txn",
                    call_time,
                    time.monotonic(),
                    RecordedOutcome.OK,
                    200,
                    params,
                    response.body,
                )
            )
        return bool(completed)

    await cluster.until(try_create, "the accounts are created")
    return completed[0]


class BankClient(WorkloadClient):
    reads_history = True
    _transactions = 0

    async def run(self, stopping: asyncio.Event) -> None:
        mod_revisions: dict[str, int] = {}
        revision = 0
        while not stopping.is_set():
            draw = self.rng.random()
            if draw < 0.35:
                request = await self._transfer(mod_revisions)
            elif draw < 0.65:
                request = await self._send_idempotent(self._new_params({self.rng.choice(COUNTERS): 1}))
            else:
                request = await self._read_accounts(revision)
                for item in request.response.get("items", []):
                    mod_revisions[item["key"]] = item["mod_revision"]
                revision = max(revision, request.revision or 0)
            await self.pause_between_requests(failed=not request.ok, pause_s=PAUSE_S)
        self.close()

    def _new_params(self, amounts: Mapping[str, int]) -> dict[str, Any]:
        self._transactions += 1
        return {"id": f"{self.name}-{self._transactions}", "amounts": amounts}

    async def _transfer(self, mod_revisions: Mapping[str, int]) -> LoggedRequest:
        source, target = self.rng.sample(ACCOUNTS, 2)
        amount = self.rng.randint(1, 30)
        params = self._new_params({source: -amount, target: amount})
        if source in mod_revisions and self.rng.random() < 0.6:
            params["if_unchanged"] = [source, mod_revisions[source]]
        if self.rng.random() < 0.5:
            return await self._send_idempotent(params)
        return await self.send("txn", "POST", "/v1/txn", build_transaction(params), params=params)

    async def _send_idempotent(self, params: dict[str, Any]) -> LoggedRequest:
        """Send a transaction with an idempotency key until there is a response, and sometimes again."""
        headers = {"Idempotency-Key": params["id"]}
        for _ in range(MAX_ATTEMPTS):
            request = await self.send(
                "txn", "POST", "/v1/txn", build_transaction(params), headers=headers, params=params
            )
            if request.ok and self.rng.random() >= EXTRA_RETRY_PROBABILITY:
                break
            self.switch_node()
        return request

    async def _read_accounts(self, last_seen: int) -> LoggedRequest:
        query = {"prefix": f"{KEYS}account/"}
        draw = self.rng.random()
        params: dict[str, Any] = {}
        if draw < 0.3:
            query["consistency"] = "stale"
            params["stale"] = True
        elif draw < 0.5 and last_seen > 1 and self.reads_history:
            params["at"] = self.rng.randint(1, last_seen)
            query["revision"] = str(params["at"])
        return await self.send("total", "GET", "/v1/kv", query=query, params=params)


class ShardedBankClient(BankClient):
    reads_history = False  # revisions from before a move can't be read


# -- checker -----------------------------------------------------------------------------------------------


def check_responses(requests: Sequence[LoggedRequest], data: ItemsByKey) -> list[str]:
    """Return the violations that can be detected without the change log."""
    violations = []
    # Bounds on how often each key was changed.
    min_changes = Counter[str]()
    max_changes = Counter[str]()
    for name, attempts in _attempts_by_id(requests).items():
        responses = [request.response for request in attempts if request.ok]
        if any(response != responses[0] for response in responses):
            violations.append(f"transaction {name} got different responses: {responses}")
        keys = attempts[0].params["amounts"].keys()
        if responses and responses[0]["succeeded"]:
            min_changes.update(keys)
            max_changes.update(keys)
        elif not responses and any(request.outcome is RecordedOutcome.UNKNOWN for request in attempts):
            max_changes.update(keys)
    final_items = {key: data.get(key.encode()) for key in (*ACCOUNTS, *COUNTERS)}
    for key, item in final_items.items():
        changes = item.version or 0 if item else 0
        if not min_changes[key] <= changes <= max_changes[key]:
            violations.append(
                f"{key} was changed {changes} times, not {min_changes[key]} to {max_changes[key]} times"
            )
    reads = [request for request in select_requests(requests, "total") if request.ok]
    totals = {
        sum(int(item["value"]) for item in read.response["items"])
        for read in reads
        if read.response["items"] or not read.params  # an old state may be from before the accounts
    }
    totals.add(sum(int(item.value or 0) for key in ACCOUNTS if (item := final_items[key])))
    return violations + [f"the total of all accounts is {total}" for total in sorted(totals - {TOTAL})]


def _attempts_by_id(requests: Sequence[LoggedRequest]) -> dict[str, list[LoggedRequest]]:
    by_id: defaultdict[str, list[LoggedRequest]] = defaultdict(list)
    for request in select_requests(requests, "txn"):
        by_id[request.params["id"]].append(request)
    return by_id


def check(requests: Sequence[LoggedRequest], log: ChangeLog, times: RevisionTimes) -> list[str]:
    """Check the requests against the change log, and return the violations."""
    applied: defaultdict[str, list[int]] = defaultdict(list)
    for change in log.changes:
        if change.key.startswith(TXN_ID_PREFIX) and change.value is not None:
            applied[change.value].append(change.revision)
    violations = []
    for name, attempts in _attempts_by_id(requests).items():
        violations += [
            f"transaction {name} {violation}"
            for violation in _check_transaction(attempts, applied.pop(name, []), log, times)
        ]
    violations += [
        f"transaction {name} was never requested, but applied at {revisions}"
        for name, revisions in applied.items()
    ]
    violations += _check_ids(log)
    for request in select_requests(requests, "total"):
        violations += _check_read(request, log, times)
    return violations


def _check_transaction(
    attempts: Sequence[LoggedRequest], revisions: Sequence[int], log: ChangeLog, times: RevisionTimes
) -> list[str]:
    """Check the requests of one transaction, which was applied at ``revisions``."""
    first = attempts[0]
    responses = [request for request in attempts if request.ok]
    if len(revisions) > 1:
        return [f"was applied at {revisions}"]
    acknowledged = {request.revision for request in responses if request.response["succeeded"]}
    if acknowledged and acknowledged != set(revisions):
        return [f"was acknowledged at {acknowledged}, but applied at {revisions}"]
    if responses and not acknowledged and revisions:
        return [f"was answered as not succeeded, but applied at {revisions}"]
    if revisions and all(request.outcome is RecordedOutcome.FAIL for request in attempts):
        return [f"was answered as not applied, but applied at {revisions}"]
    return [
        *(_check_effect(first.params, revisions[0], log, times, first.call) if revisions else ()),
        *(_check_response(responses[0], log, times, first.call) if responses else ()),
    ]


def _check_effect(
    params: Mapping[str, Any], revision: int, log: ChangeLog, times: RevisionTimes, call_time: float
) -> list[str]:
    violations = []
    expected = {
        key: str(_parse_int_value(log.get_at_revision(key, revision - 1)) + amount)
        for key, amount in params["amounts"].items()
    } | {id_key(params["id"]): params["id"]}
    actual = {change.key: change.value for change in log.by_revision[revision]}
    if actual != expected:
        violations.append(f"wrote {actual} at revision {revision}, not {expected}")
    if not _condition_holds(params, revision - 1, log):
        violations.append(f"was applied at {revision}, although its condition was false")
    if times.first_seen(revision) < call_time:
        violations.append(f"was requested after its revision {revision} was seen")
    return violations


def _check_response(
    request: LoggedRequest, log: ChangeLog, times: RevisionTimes, call_time: float
) -> list[str]:
    revision = request.revision or 0
    response = request.response
    seen = times.highest_before(call_time)
    if revision < seen or (response["succeeded"] and revision == seen):
        return [f"has revision {revision} in its response, but {seen} was seen before the request"]
    if not response["succeeded"]:
        violations = _check_items(response["results"][0]["get"]["items"], revision, log)
        if _condition_holds(request.params, revision, log):
            violations.append(f"did not succeed at {revision}, although its condition was true")
        return violations
    returned = [
        (result["increment"]["value"], result["increment"]["version"]) for result in response["results"][:-1]
    ]
    changes = [log.get_at_revision(key, revision) for key in request.params["amounts"]]
    expected = [(_parse_int_value(change), change.version if change else 0) for change in changes]
    return [] if returned == expected else [f"returned {returned} at revision {revision}, not {expected}"]


def _condition_holds(params: Mapping[str, Any], revision: int, log: ChangeLog) -> bool:
    if "if_unchanged" not in params:
        return True
    key, mod_revision = params["if_unchanged"]
    change = log.get_at_revision(key, revision)
    return bool(mod_revision == (change.revision if change else 0))


def _check_ids(log: ChangeLog) -> list[str]:
    """Check that accounts and counters only change at revisions that also write a transaction id."""
    violations = []
    for revision, changes in log.by_revision.items():
        keys = {change.key for change in changes}
        if keys & {*ACCOUNTS, *COUNTERS} and not any(key.startswith(TXN_ID_PREFIX) for key in keys):
            violations.append(f"revision {revision} isn't of a transaction: {changes}")
    return violations


def _check_read(request: LoggedRequest, log: ChangeLog, times: RevisionTimes) -> list[str]:
    if not request.ok:
        return []
    items = request.response["items"]
    revision = request.params.get("at", request.revision or 0)
    violations = [f"a read {violation}" for violation in _check_items(items, revision, log)]
    seen = times.highest_before(request.call)
    if not request.params and revision < seen:
        violations.append(f"a read returned revision {revision}, but {seen} was seen before the request")
    return violations


def _check_items(items: Sequence[Mapping[str, Any]], revision: int, log: ChangeLog) -> list[str]:
    """Check ``items``, a read of all accounts at ``revision``, against the change log."""
    returned = {item["key"]: (item["value"], item["mod_revision"], item["version"]) for item in items}
    changes = {key: log.get_at_revision(key, revision) for key in ACCOUNTS}
    expected = {
        key: (change.value, change.revision, change.version) for key, change in changes.items() if change
    }
    return [] if returned == expected else [f"returned {returned} at revision {revision}, not {expected}"]


def _parse_int_value(change: Change | None) -> int:
    return int(change.value) if change is not None and change.value is not None else 0


def count(requests: Sequence[LoggedRequest]) -> Counter[str]:
    attempts = Counter(request.params["id"] for request in select_requests(requests, "txn"))
    succeeded = {
        request.params["id"]: request.response["succeeded"]
        for request in select_requests(requests, "txn")
        if request.ok
    }
    return Counter(
        {
            "transactions succeeded": sum(succeeded.values()),
            "transactions not succeeded": sum(not has_succeeded for has_succeeded in succeeded.values()),
            "transactions retried": sum(attempts[name] > 1 for name in succeeded),
            "totals read": sum(request.ok for request in select_requests(requests, "total")),
        }
    )
