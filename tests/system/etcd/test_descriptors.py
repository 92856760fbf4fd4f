"""The committed descriptors of etcd's API are those of its ``.proto`` files. ``--rewrite`` renews them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorSet

from raftkv.etcd.formats.messages import DESCRIPTORS


def test_the_descriptors_are_up_to_date(tmp_path: Path, rewrite: bool) -> None:
    target = DESCRIPTORS if rewrite else tmp_path / DESCRIPTORS.name
    sources = sorted(path.name for path in DESCRIPTORS.parent.glob("*.proto"))
    options = ["-I.", "--include_imports", f"--descriptor_set_out={target}"]
    protoc = [sys.executable, "-m", "grpc_tools.protoc", *options, *sources]
    subprocess.run(protoc, cwd=DESCRIPTORS.parent, check=True)
    committed, compiled = (FileDescriptorSet.FromString(path.read_bytes()) for path in (DESCRIPTORS, target))
    assert committed == compiled, "Renew them: pytest tests/system/etcd/test_descriptors.py --rewrite"
