"""Tests that a real node's responses conform to its OpenAPI document."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import Phase, given
from schemathesis import Case, GenerationMode

from raftkv import Node, node_config
from raftkv.launcher import reserve_ports
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.openapi_conformance import (
    DOCUMENT,
    OPERATIONS,
    ValidatingClient,
    calls,
    has_inputs,
    unpack,
)
from tests.support.loop_thread import LoopThread
from tests.support.scale import examples, sample_cases
from tools.harness.waiting import block_until

# The 5xx responses that a healthy node may return: (method and path, code).
ALLOWED_SERVER_ERRORS = {
    ("POST /v1/groups", "no_quorum"),  # generated addresses are unreachable
    ("POST /v1/cluster/leader", "no_successor"),  # single-node cluster
}


@pytest.fixture(scope="module")
def caller(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ValidatingClient]:
    """A caller for a single-node cluster."""
    directory: Path = tmp_path_factory.mktemp("described")
    port, peer_port = reserve_ports(2)
    peer = f"127.0.0.1:{peer_port}"
    token = directory / "root.token"
    token.write_text(ROOT_TOKEN)  # stays valid even if the calls change users and roles
    config = node_config(
        "n1",
        directory / "data",
        listen=f"127.0.0.1:{port}",
        peer_listen=peer,
        cluster=f"n1={peer}",
        root_token_file=token,
    )
    node = Node(config)
    loop = LoopThread()
    loop.run(node.start())
    caller = ValidatingClient(node.url, ROOT_TOKEN)
    block_until(caller.is_ready, "a leader")
    yield caller
    assert caller.is_ready(), "after all these calls it serves no more"
    caller.close()
    loop.run(node.stop())
    loop.close()


@pytest.mark.parametrize("label", sample_cases(OPERATIONS, 9))
def test_responses_to_valid_and_invalid_requests_match_openapi_document(
    caller: ValidatingClient, label: str
) -> None:
    is_head = label.startswith("HEAD")
    check_responses(caller, label, GenerationMode.POSITIVE, 1 if is_head else 6)
    if not is_head and has_inputs(label):
        check_responses(caller, label, GenerationMode.NEGATIVE, 2)


def check_responses(caller: ValidatingClient, label: str, mode: GenerationMode, times: int) -> None:
    @examples(times, phases=[Phase.generate])
    @given(call=calls(label, mode))
    def check_call(call: tuple[Case, str]) -> None:
        response = caller.call(*call)
        if response.status_code >= 500:
            code = "" if label.startswith("HEAD") else response.json()["code"]
            is_unreached = code in ("", "revision_not_reached") and "min_revision" in call[0].query
            assert is_unreached or (label, code) in ALLOWED_SERVER_ERRORS

    check_call()


def test_watch_election_and_service_streams_match_openapi_document(caller: ValidatingClient) -> None:
    """Only the first events of each stream are checked."""
    first = caller.call_ok("PUT /v1/kv/{key}", {"key": "watched"}, body=b"1").json()["revision"]
    caller.call_ok("PUT /v1/kv/{key}", {"key": "watched"}, body=b"\xff")
    caller.call_ok("DELETE /v1/kv/{key}", {"key": "watched"})
    query = {"key": "watched", "from": first, "prev": "true"}
    changes = caller.call_ok("GET /v1/watch", query=query, events=4)
    assert re.findall(r"event: (\w+)", changes.text) == ["progress", "put", "put", "delete"]

    for held in (None, {"ttl": "1h", "value_base64": "/w=="}):
        if held is not None:
            caller.call_ok("POST /v1/elections/{name}", {"name": "watched"}, body=held)
        caller.call_ok("GET /v1/elections/{name}/observe", {"name": "watched"})
    listed = {"id": "i", "address": "there:1", "ttl": "1h", "meta": {"zone": [1]}}
    caller.call_ok("POST /v1/services/{name}", {"name": "watched"}, body=listed)
    caller.call_ok("GET /v1/services/{name}", {"name": "watched"}, query={"watch": "true"})


def test_key_envelope_has_documented_fields_in_json_and_msgpack(caller: ValidatingClient) -> None:
    """The response may also be a raw value of any type, so schema validation can't check this."""
    caller.call_ok("PUT /v1/kv/{key}", {"key": "enveloped"}, body=b"v")
    schema = DOCUMENT["components"]["schemas"]["KeyValueItem"]
    for accept in ("application/json", "application/msgpack"):
        response = caller.call_ok("GET /v1/kv/{key}", {"key": "enveloped"}, accept=accept)
        envelope = unpack(None, response) if "msgpack" in accept else response.json()
        assert envelope.keys() == {*schema["required"], "key", "value"}


def test_head_operations_are_documented_like_their_get_operations() -> None:
    for methods in DOCUMENT["paths"].values():
        if "head" in methods:
            assert methods["head"] == methods["get"] | {"operationId": f"{methods['get']['operationId']}Head"}
