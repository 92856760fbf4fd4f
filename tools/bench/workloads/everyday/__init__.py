"""Everyday tasks through each interface, measured as the CPU time of the client and all nodes together."""

import argparse

from tools.bench.workloads.everyday import commands, python, rest
from tools.bench.workloads.table import WorkloadRow


def make_rows(options: argparse.Namespace) -> list[WorkloadRow]:
    return [row for interface in (commands, rest, python) for row in interface.make_rows(options.records)]
