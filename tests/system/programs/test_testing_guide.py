"""Tests that run the example programs in docs/guide/testing.md."""

import os
import re
import shlex
import subprocess
import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.sim.world.story import decode_traces
from raftkv.testing import SimulationFailed, simulate
from tests.support.scale import scaled

PAGE = Path(__file__).parents[3] / "docs" / "guide" / "testing.md"
TEXT = PAGE.read_text(encoding="utf-8")
CODE = "\n\n".join(re.findall(r"```python\n(.*?)```", TEXT, re.DOTALL))
WITH_CONDITION = CODE.replace("+ 1))", "+ 1), if_revision=item.mod_revision)")
FIRST_EXAMPLE = "test_reports_are_written_in_order"


def simulate_example(directory: Path, code: str, name: str, seeds: int, **options: str) -> None:
    # Python warns about a traceback through code that isn't a real module.
    (directory / "page.py").write_text(code)
    spec = spec_from_file_location("page", directory / "page.py")
    spec.loader.exec_module(page := module_from_spec(spec))
    simulate(seeds=seeds, **options)(getattr(page, name).__wrapped__)()


@pytest.mark.deep
@pytest.mark.parametrize(
    ("code", "name", "told"),
    [
        (CODE, FIRST_EXAMPLE, "no longer has the lock"),
        (CODE, "test_every_visit_is_counted", r"(?s)put\('visits', '(\d)'\).*put\('visits', '\1'\)"),
        (WITH_CONDITION.replace(">= len(counted)", "== 3"), "test_every_visit_is_counted", "→ '4'"),
        (CODE, "test_the_newsletter_is_sent_once", "no longer has the leadership"),
        (
            CODE.replace("token >= max(self.written, default=0)", "True").replace(
                "await storage.write", "lock.check(); await storage.write"
            ),
            "test_reports_with_fencing_tokens",
            "calls storage.write",
        ),
    ],
    ids=["late holder", "lost update", "counted twice", "job twice", "a check instead of a token"],
)
def test_simulation_finds_bug_in_each_faulty_example(tmp_path: Path, code: str, name: str, told: str) -> None:
    with pytest.raises(SimulationFailed, match=told):
        simulate_example(tmp_path, code, name, 200)


@pytest.mark.parametrize(
    "name",
    [
        "test_reports_with_fencing_tokens",
        "test_every_visit_is_counted",
        "test_every_visit_is_counted_once",
        "test_the_newsletter_with_an_idempotency_key",
    ],
)
@pytest.mark.deep
def test_simulation_finds_no_bug_in_corrected_examples(tmp_path: Path, name: str) -> None:
    simulate_example(tmp_path, WITH_CONDITION, name, scaled(20))


@pytest.mark.deep
def test_standby_takes_over_in_documented_simulation_example(tmp_path: Path) -> None:
    simulate_example(tmp_path, CODE, "test_the_standby_takes_over", 1, duration="1h")


def run_pytest(directory: Path, *arguments: str, hash_seed: str = "0") -> str:
    (directory / "test_report.py").write_text(CODE)
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "raftkv.testing.plugin", *arguments],
        cwd=directory,
        env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        check=False,
        encoding="utf-8",
    ).stdout


@pytest.mark.deep
def test_printed_replay_command_reproduces_failure_in_another_process(tmp_path: Path, rewrite: bool) -> None:
    output = run_pytest(tmp_path, "-k", FIRST_EXAMPLE, hash_seed="1")
    story, arguments = re.findall(r"(?ms)^(Seed .*?^  pytest (.*?))$", output)[0]
    assert story in run_pytest(tmp_path, *shlex.split(arguments), "--raftkv-record", "runs", hash_seed="2")
    (trace,) = (tmp_path / "runs").glob("*.trace.json")
    assert "is paused" in CliRunner().invoke(main, ["trace", str(trace)]).stdout
    (recorded,) = decode_traces(trace.read_bytes())
    assert recorded.caption
    assert "leader" in [node.role for node in recorded.first_cluster.nodes.values()]
    if rewrite:
        PAGE.write_text(re.sub(r"(?s)(?<=```text\n).*?(?=\n```)", story, TEXT), encoding="utf-8")
    else:
        assert story in TEXT, "pytest --rewrite updates the page"


def test_raftkv_seeds_option_sets_number_of_simulated_seeds(tmp_path: Path) -> None:
    (tmp_path / "test_seeds.py").write_text(
        "from raftkv.testing import simulate\n@simulate\nasync def test(sim): print(sim.seed, end=',')"
    )
    assert run_pytest(tmp_path, "test_seeds.py", "-s", "--raftkv-seeds", "3").startswith("0,1,2,.")
