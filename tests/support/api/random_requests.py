"""Hypothesis strategies for random requests, and the invariants that every response must satisfy."""

from hypothesis import strategies as st

from tests.support.api.client import Reply, quote

METHODS = st.sampled_from(["GET", "HEAD", "PUT", "DELETE", "POST", "PATCH", "OPTIONS"])
PATH_TEXT = st.text(
    st.characters(min_codepoint=0x21, max_codepoint=0x7E, exclude_characters="?"), max_size=20
)
PATHS = (
    PATH_TEXT.map("/v1/kv/{}".format)
    | PATH_TEXT.map("/{}".format)
    | st.binary(max_size=70).map(lambda key: f"/v1/kv/{quote(key)}")
    | st.sampled_from(
        ["/v1/kv", "/v1/kv/", "/v1/kv/k", "/v1/txn", "/v1/batch", "/v1/compact", "/livez", "/readyz"]
    )
)
QUERY_NAMES = st.sampled_from(
    [
        "prefix",
        "start",
        "end",
        "limit",
        "cursor",
        "keys_only",
        "reverse",
        "timeout",
        "consistency",
        "max_staleness",
        "min_revision",
        "format",
        "if_revision",
        "if_absent",
        "ttl",
        "lease",
        "revision",
        "delimiter",
        "count",
        "x",
    ]
)
QUERY_VALUES = (
    st.sampled_from(
        ["", "1", "true", "0", "stale", "lease", "linearizable", "json", "raw", "5s", "a", "Zg", "cg"]
    )
    | PATH_TEXT
    | st.binary(max_size=4).map(quote)
)
QUERIES = st.lists(st.builds("{}={}".format, QUERY_NAMES, QUERY_VALUES), max_size=3).map("&".join)
ETAGS = st.sampled_from(
    ["*", '"1"', 'W/"2"', '"1", "2"', "", '"', ",", "x", '"a,"', '"99999999999999999999"']
)
HEADERS = st.lists(
    st.tuples(st.sampled_from(["If-Match", "If-None-Match"]), ETAGS)
    | st.tuples(st.just("Accept"), st.sampled_from(["application/json", "application/msgpack", "*/*", ""]))
    | st.tuples(st.just("Idempotency-Key"), st.sampled_from(["", "a", "b" * 300]))
    | st.tuples(
        st.just("Content-Type"),
        st.text(st.characters(exclude_characters="\r\n\0", codec="utf-8"), max_size=8),
    )
    | st.tuples(st.just("Expect"), st.sampled_from(["100-continue", "much"]))
    | st.tuples(st.just("Content-Encoding"), st.sampled_from(["gzip", "deflate", "identity", "br"])),
    max_size=2,
)
BODIES = st.none() | st.binary(max_size=40) | st.just(b"v" * 5000)


def check_response_invariants(reply: Reply) -> None:
    assert reply.status < 500, reply.body
    if reply.is_from_aiohttp:
        assert reply.status == 400
    elif reply.status >= 400 and reply.body:
        assert reply.headers["content-type"] == "application/problem+json"
        assert reply.json["status"] == reply.status
        assert reply.json["outcome"] == "not_applied"
