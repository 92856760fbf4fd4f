"""Tests that the pages on stored formats and the peer protocol agree with the code."""

import ast
import re

import msgspec

from raftkv.archive import schema
from raftkv.backup.continuous import bucket
from raftkv.client.recipes import view_cache
from raftkv.consensus import membership, messages
from raftkv.sim.world import story
from raftkv.state_machine.commands import commands, feature_levels
from raftkv.state_machine.engine import snapshot
from raftkv.storage import identity, segment
from raftkv.transport.wire import codec, frames
from tools.harness.pages import extract_section, find_code_blocks, read_doc_page

FORMATS = read_doc_page("docs/internals/formats.md")
PROTOCOL = read_doc_page("docs/internals/protocol.md")
VERSIONS = {
    "Log segment": [segment.FORMAT_VERSION],
    "`MANIFEST`": [segment.FORMAT_VERSION],
    "`COMMIT_INDEX`": [segment.FORMAT_VERSION],
    "Snapshot or backup file": [segment.FORMAT_VERSION],
    "State in a snapshot": [snapshot.VERSION_WITHOUT_ETCD, snapshot.VERSION],
    "`IDENTITY`": [identity._VERSION],
    "Command batch in a log entry": [commands.BATCH_VERSION],
    "Set of commands (feature level)": [feature_levels.OLDEST_LEVEL, feature_levels.FEATURE_LEVEL],
    "Membership in a log entry": [int(membership._FORMAT_HEADER.split()[1])],
    "History archive": [schema.FORMAT_VERSION],
    "Object of a continuous backup": list(bucket._VERSION),
    "Cache file of a view": [view_cache._FORMAT_VERSION],
    "Simulator trace": [int(story.FORMAT.split("/")[1])],
}


def test_table_of_formats_has_the_versions_that_the_code_writes() -> None:
    rows = re.findall(r"^\| (.+?) \| (\d.*?) \|", FORMATS.split("\n## ")[0], re.MULTILINE)
    assert {name: [int(n) for n in re.findall(r"\d+", cell)] for name, cell in rows} == VERSIONS


def test_protocol_page_names_the_supported_versions() -> None:
    assert f"versions {frames.OLDEST_VERSION} and {frames.PROTOCOL_VERSION}." in PROTOCOL


def test_example_frame_decodes_as_its_comments_say() -> None:
    (example,) = find_code_blocks(PROTOCOL, "python")
    (envelope,) = codec.decode_envelopes(msgspec.msgpack.encode(ast.literal_eval(example)))
    message = envelope.message
    assert isinstance(message, messages.AppendEntries)
    assert (message.prev_log_index, message.prev_log_term, message.leader_commit) == (299, 7, 299)
    assert [(entry.index, entry.term, entry.time_ms) for entry in message.entries] == [(300, 7, 85_000)]


def test_table_of_messages_has_each_kind_with_its_number() -> None:
    listed = re.findall(r"(\d+) ([A-Z]\w+)", extract_section(PROTOCOL, "Frames").split("### Messages")[1])
    assert {name: int(kind) for kind, name in listed} == {
        name: struct.__struct_config__.tag
        for name, struct in vars(messages).items()
        if hasattr(struct, "__struct_config__") and struct.__struct_config__.tag is not None
    }
