"""Compiles the definitions of etcd's API when the package is built. All else is in pyproject.toml."""

from pathlib import Path

from grpc_tools import protoc
from setuptools import setup
from setuptools.command.build_py import build_py

PROTO = Path("raftkv/etcd/proto")


class Build(build_py):
    def run(self) -> None:
        super().run()
        target = PROTO if self.editable_mode else self.build_lib / PROTO
        target.mkdir(parents=True, exist_ok=True)
        sources = sorted(path.name for path in PROTO.glob("*.proto"))
        options = [f"-I{PROTO}", "--include_imports", f"--descriptor_set_out={target / 'compiled.binpb'}"]
        if protoc.main(["protoc", *options, *sources]):
            raise SystemExit(f"Can't compile the files in {PROTO}: see above")


setup(cmdclass={"build_py": Build})
