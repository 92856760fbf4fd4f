"""Output of ``raftkv compare``: the scenario, its result and explanation, and then the sequence diagrams."""

from collections.abc import Callable, Iterator, Mapping

from rich import box
from rich.console import Group, RenderableType
from rich.constrain import Constrain
from rich.table import Table
from rich.text import Text

from raftkv.sim.explain.compare import ComparisonScenario
from raftkv.sim.explain.diagram import SequenceDiagramRenderer
from raftkv.sim.explain.recording import ProtocolRecording

MAX_PROSE_WIDTH = 100  # characters in a line of prose

# The minimum width of a diagram beside another, in terminal columns.
_MIN_DIAGRAM_WIDTH = 37
# The width of the vertical line between two diagrams, including its padding.
_DIVIDER_WIDTH = 3

ELECTION_RULES = {
    "raft": "A node that lacks entries is denied the votes.",
    "paxos": "A node that lacks entries gets them with the votes.",
    "zab": "Votes move to the best log, and then to the highest id.",
}
LEGEND = (
    ("●──▶", "a node sends others a request"),
    ("✓ ✗", "they accept or reject it; a candidate also votes for itself"),
    ("112", "a log: each digit is an entry, and shows its term"),
    ("11₂", "small: as far as this node knows, the entry isn't committed (final) yet"),
    ("term", "the numbered period of one leader; in Paxos: a ballot; in Zab: an epoch"),
    ("PreVote", "a poll: only a node that would win asks for votes (in Paxos: PaxosPreVote)"),
    (
        "Zab",
        "nodes announce votes (Notification) and join the winner (FollowerInfo), which proposes a new "
        "epoch (LeaderInfo)",
    ),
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
    parts: tuple[RenderableType, ...] = (
        Constrain(Text.assemble((scenario.name, "bold"), ": ", scenario.situation), MAX_PROSE_WIDTH),
        _render_stats(recordings),
        Constrain(Text.assemble(("Explanation: ", "bold"), scenario.explanation), MAX_PROSE_WIDTH),
        Constrain(_render_legend(), MAX_PROSE_WIDTH),
        *_render_diagrams(recordings, width),
    )
    # Follow each part with a blank line.
    return Group(*(line for part in parts for line in (part, "")))


def _render_legend() -> Table:
    grid = Table.grid(padding=(0, 2))
    for symbol, meaning in LEGEND:
        grid.add_row(Text(symbol, style="bold"), Text(meaning, style="dim"))
    return grid


def _render_diagrams(recordings: Mapping[str, ProtocolRecording], width: int) -> Iterator[Table]:
    """Yield rows of diagrams, each with as many side by side as fit."""
    diagrams_per_row = max(1, (width + _DIVIDER_WIDTH) // (_MIN_DIAGRAM_WIDTH + _DIVIDER_WIDTH))
    items = list(recordings.items())
    for start in range(0, len(items), diagrams_per_row):
        yield _render_side_by_side(dict(items[start : start + diagrams_per_row]), width)


def _render_side_by_side(recordings: Mapping[str, ProtocolRecording], width: int) -> Table:
    diagram_width = (width + _DIVIDER_WIDTH) // len(recordings) - _DIVIDER_WIDTH
    table = Table(box=box.MINIMAL, show_edge=False, pad_edge=False, show_header=False, expand=True)
    headings = []
    diagrams = []
    for algorithm, recording in recordings.items():
        table.add_column(ratio=1)
        headings.append(Text.assemble((algorithm.upper(), "bold"), f"  {ELECTION_RULES[algorithm]}"))
        diagrams.append(SequenceDiagramRenderer(recording, diagram_width).render())
    table.add_row(*headings, end_section=True)
    table.add_row(*diagrams)
    return table


def _render_stats(recordings: Mapping[str, ProtocolRecording]) -> Table:
    table = Table("", box=None, pad_edge=False, header_style="bold")
    for algorithm in recordings:
        table.add_column(algorithm.upper(), justify="right")
    for name, format_stat in STAT_FORMATTERS.items():
        table.add_row(name, *map(format_stat, recordings.values()))
    return table
