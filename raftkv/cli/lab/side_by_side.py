"""Output of ``raftkv compare``: the scenario, two sequence diagrams, statistics and an explanation."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from rich import box
from rich.console import Group, RenderableType
from rich.constrain import Constrain
from rich.table import Table
from rich.text import Text

from raftkv.sim.explain.compare import ComparisonScenario
from raftkv.sim.explain.diagram import SequenceDiagramRenderer
from raftkv.sim.explain.recording import ProtocolRecording

MAX_PROSE_WIDTH = 100  # characters in a line of prose

# The minimum terminal width, in columns, at which two diagrams fit side by side.
MIN_SIDE_BY_SIDE_WIDTH = 76
# The width of the vertical line between the two diagrams, including its padding.
_DIVIDER_WIDTH = 3

ELECTION_RULES = {
    "raft": "A node that lacks entries is denied the votes.",
    "paxos": "A node that lacks entries gets them with the votes.",
}
LEGEND = (
    ("●──▶", "a node sends others a request"),
    ("✓ ✗", "they accept or reject it; a candidate also votes for itself"),
    ("112", "a log: each digit is an entry, and shows its term"),
    ("11₂", "small: as far as this node knows, the entry isn't committed (final) yet"),
    ("term", "the numbered period of one leader; in Paxos: a ballot"),
    ("PreVote", "a poll: only a node that would win asks for votes (in Paxos: PaxosPreVote)"),
)
STAT_FORMATTERS: Mapping[str, Callable[[ProtocolRecording], str]] = {
    "leader": lambda recording: recording.leader or "none",
    "ms without a leader": lambda recording: f"{recording.leaderless_ms:,}",
    "messages": lambda recording: f"{recording.messages:,}",
    "bytes": lambda recording: f"{recording.bytes:,}",
    "log entries sent": lambda recording: f"{recording.entries:,}",
}


def render_comparison(
    scenario: ComparisonScenario, recordings: Mapping[str, ProtocolRecording], width: int
) -> RenderableType:
    """Render the comparison for a terminal ``width`` columns wide. ``recordings`` is keyed by algorithm."""
    parts = (
        Constrain(Text.assemble((scenario.name, "bold"), ": ", scenario.situation), MAX_PROSE_WIDTH),
        _render_legend(),
        _render_diagrams(recordings, width),
        _render_stats(recordings),
        Constrain(Text.assemble(("Explanation: ", "bold"), scenario.explanation), MAX_PROSE_WIDTH),
    )
    # Follow each part with a blank line.
    return Group(*(line for part in parts for line in (part, "")))


def _render_legend() -> Table:
    grid = Table.grid(padding=(0, 2))
    for symbol, meaning in LEGEND:
        grid.add_row(Text(symbol, style="bold"), Text(meaning, style="dim"))
    return grid


def _render_diagrams(recordings: Mapping[str, ProtocolRecording], width: int) -> RenderableType:
    """Render the diagrams side by side if they fit, and stacked otherwise."""
    is_wide = width >= MIN_SIDE_BY_SIDE_WIDTH
    table = Table(box=box.MINIMAL, show_edge=False, pad_edge=False, show_header=False, expand=True)
    headings = [
        Text.assemble((algorithm.upper(), "bold"), f"  {ELECTION_RULES[algorithm]}")
        for algorithm in recordings
    ]
    diagrams = [
        SequenceDiagramRenderer(recording, (width - _DIVIDER_WIDTH) // 2 if is_wide else width).render()
        for recording in recordings.values()
    ]
    if is_wide:
        for _ in recordings:
            table.add_column(ratio=1)
        table.add_row(*headings, end_section=True)
        table.add_row(*diagrams)
    else:
        for heading, diagram in zip(headings, diagrams, strict=True):
            table.add_row(heading, end_section=True)
            table.add_row(diagram, end_section=True)
    return table


def _render_stats(recordings: Mapping[str, ProtocolRecording]) -> Table:
    table = Table("", box=None, pad_edge=False, header_style="bold")
    for algorithm in recordings:
        table.add_column(algorithm.upper(), justify="right")
    for name, format_stat in STAT_FORMATTERS.items():
        table.add_row(name, *map(format_stat, recordings.values()))
    return table
