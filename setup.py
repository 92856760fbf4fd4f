"""What is compiled when the package is built. All else is in pyproject.toml.

The definitions of etcd's API always are. With ``RAFTKV_COMPILE=1``, mypyc also compiles consensus and
replication to C: see docs/operations/performance.md.
"""

import os
import sysconfig
from importlib.util import find_spec
from pathlib import Path
from shutil import rmtree, which

from grpc_tools import protoc
from setuptools import Extension, setup
from setuptools.command.build_py import build_py

PROTO = Path("raftkv/etcd/formats/proto")

COMPILE = os.environ.get("RAFTKV_COMPILE") or "0"
MYPY = "mypy==2.5.0"  # after a change, run ./scripts/compiled

# Only modules that the simulator runs, so that it can show that they behave as before. Not kv/ or api/:
# compiled code checks types, and a client's command that raised TypeError would stop every node.
_HOT = {
    "base/": "metrics",
    "consensus/": """backlog changes clock core election fitness follower heartbeats invariants lease log
        membership messages node node_messages node_state paxos quorum reads ready replication resignation
        roles runs transfer votes""",
    "replica/": "membership_changes reads replica transfers waiting writes",
    "server/": "driver observer",
    "storage/": "record wal",
    "transport/wire/": "codec frames",
}
HOT_MODULES = [package + name for package, names in _HOT.items() for name in names.split()]


class Build(build_py):
    def run(self) -> None:
        if COMPILE == "1" and self.editable_mode:
            raise SystemExit(
                "An editable installation can't be compiled: it would ignore changes of the source files. "
                "Unset RAFTKV_COMPILE, or install without --editable"
            )
        if COMPILE == "1" and not self.distribution.ext_modules:
            raise SystemExit(f"RAFTKV_COMPILE=1 without build isolation needs: pip install {MYPY}")
        if Path(self.build_lib).resolve() != Path.cwd():  # NB: or an earlier build's modules would stay
            rmtree(Path(self.build_lib, "raftkv"), ignore_errors=True)
        super().run()
        target = PROTO if self.editable_mode else self.build_lib / PROTO
        target.mkdir(parents=True, exist_ok=True)
        sources = sorted(path.name for path in PROTO.glob("*.proto"))
        options = [f"-I{PROTO}", "--include_imports", f"--descriptor_set_out={target / 'compiled.binpb'}"]
        if protoc.main(["protoc", *options, *sources]):
            raise SystemExit(f"Can't compile the files in {PROTO}: see above")


def check_compiler() -> None:
    """Fail now, and not after a minute of type checks."""
    compiler = (os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc").split()[0]
    header = Path(sysconfig.get_path("include"), "Python.h")
    advice = "On Debian and Ubuntu: apt install gcc python3-dev"
    if not which(compiler):
        raise SystemExit(f"RAFTKV_COMPILE=1 needs a C compiler, but {compiler} wasn't found. {advice}")
    if not header.exists():
        raise SystemExit(f"RAFTKV_COMPILE=1 needs {header}. {advice}")


def hot_modules() -> list[Extension]:
    if not find_spec("mypyc"):  # installers first ask what the build needs, and then install it
        return []
    from mypyc.build import mypycify  # noqa: PLC0415

    files = [f"raftkv/{name}.py" for name in HOT_MODULES]
    # The tests check the types. Here, the packages that raftkv imports are missing.
    options = ["--config-file=", "--no-site-packages", "--ignore-missing-imports", "--follow-imports=silent"]
    level = os.environ.get("MYPYC_OPT_LEVEL", "3")
    modules = mypycify([*options, *files], opt_level=level, debug_level="0", group_name="raftkv.hot")
    for module in modules:
        # Newer compilers may warn more. And floats must be rounded after each operation, as in Python.
        module.extra_compile_args = [*module.extra_compile_args, "-Wno-error", "-ffp-contract=off"]
    return modules


if COMPILE == "0":
    setup(cmdclass={"build_py": Build})
elif COMPILE == "1":
    check_compiler()
    setup(cmdclass={"build_py": Build}, setup_requires=[MYPY], ext_modules=hot_modules())
else:
    raise SystemExit(f"RAFTKV_COMPILE must be 0 or 1, not {COMPILE!r}")
