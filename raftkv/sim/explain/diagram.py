"""Rendering of a story (the recorded events of a simulation) as a sequence diagram for the terminal.

Each node or process has a vertical line, called a *lane*. Time runs from top to bottom. A "log" row shows the
term of each entry in each node's log.

::

      n1    n2    n3    n4    n5
  log 1111  1111  11    1111  1111
  291 ◀─────◀─────●─────▶─────▶
      PreVote: poll for term 2.
  292 ✗─────✗────▶●◀────✗─────✗
      Rejected: entries are missing.
"""

from collections.abc import Mapping

from rich.console import Console
from rich.table import Table
from rich.text import Text

from raftkv.sim.world.story import NodeLogSummary, RecordedTrace, StoryEvent

MIN_TIME_WIDTH = 5  # in characters
_COLUMN_GAP = 1

# The total width of all lanes in a diagram that shows logs, in characters.
TOTAL_LANES_WIDTH = 30

# The minimum width of a lane in a diagram without logs.
_MIN_LANE_WIDTH = 3

# The minimum width for captions beside the lanes. With less space, they go on separate rows.
MIN_CAPTION_WIDTH = 36
SUBSCRIPT_DIGITS = str.maketrans("0123456789", "₀₁₂₃₄₅₆₇₈₉")
EMPTY_TEXT = Text()
SYMBOL_STYLES = {
    "✓": "bold green",  # a peer that accepts a request
    "✗": "bold red",  # a peer that rejects it
    "★": "bold green",  # a local event
    "×": "bold red",  # a node that goes down
    "●": "bold",  # the node that sends the requests, or receives the replies
    "│": "dim",  # a running node that isn't involved
}

# The symbol for a lane, by the state of its node or process.
LANE_SYMBOLS = {"paused": "┊", "down": " ", "finished": " "}

# The symbol for an event, by the state that the event leads to.
EVENT_SYMBOLS = {"paused": "‖", "down": "×", "finished": "┴"}


def render_sequence_diagram(story: RecordedTrace, console: Console) -> str:
    """Return the diagram of ``story``, using the width and the colors of ``console``."""
    with console.capture() as capture:
        console.print(SequenceDiagramRenderer(story, console.width).render())
    return "\n".join(line.rstrip() for line in capture.get().splitlines())


class SequenceDiagramRenderer:
    """Lays out a story as a table of times, lanes and captions, for ``width`` terminal columns."""

    def __init__(self, story: RecordedTrace, width: int) -> None:
        self._story = story
        shows_logs = bool(story.first_logs)
        self._log_width = TOTAL_LANES_WIDTH // len(story.first_logs) if shows_logs else 0
        # The character position of each lane.
        self._lane_offsets: dict[str, int] = {}
        self._header = ""
        for lane in story.lanes:
            self._lane_offsets[lane] = len(self._header)
            self._header += f"{lane} ".ljust(self._log_width or _MIN_LANE_WIDTH)
        # The state of each lane, such as "down", as of the last rendered event.
        self._lane_states: dict[str, str] = {}

        self._shows_seconds = any(event.at_ms >= 1000 for event in story.steps) and not shows_logs
        time_width = max(MIN_TIME_WIDTH, len(self._format_time(story.end_ms)))
        caption_width = width - time_width - _COLUMN_GAP - len(self._header)
        self._has_caption_column = caption_width >= MIN_CAPTION_WIDTH

        # The table's columns are the time, the lanes and, if there is room, the caption.
        self._grid = Table.grid(padding=(0, _COLUMN_GAP, 0, 0))
        self._grid.add_column(width=time_width, justify="right", style="dim")
        self._grid.add_column(no_wrap=self._has_caption_column, overflow="fold")
        if self._has_caption_column:
            self._grid.add_column(overflow="fold")

    def render(self) -> Table:
        story = self._story
        logs = story.first_logs
        self._add_row("s" if self._shows_seconds else "ms", Text(self._header, style="bold"))
        if logs:
            self._add_row("log", self._render_logs(logs))
        for event in story.steps:
            if event.logs != logs:
                logs = event.logs
                self._add_row("log", self._render_logs(logs))
            self._add_row(
                self._format_time(event.at_ms), self._render_event_lanes(event), _render_caption(event)
            )
            if event.state:
                self._lane_states[event.node] = event.state
        if logs != story.last_logs:
            self._add_row("log", self._render_logs(story.last_logs))
        if story.omitted_steps:
            steps_are = "step is" if story.omitted_steps == 1 else "steps are"
            self._add_row(
                "", caption=Text(f"{story.omitted_steps} repeated {steps_are} omitted.", style="dim")
            )
        if story.failure:
            self._add_row(self._format_time(story.end_ms), caption=Text(story.failure, style="bold red"))
        return self._grid

    def _format_time(self, at_ms: int) -> str:
        return f"{at_ms / 1000:.3f}" if self._shows_seconds else str(at_ms)

    def _add_row(self, time: str, line: Text = EMPTY_TEXT, caption: Text = EMPTY_TEXT) -> None:
        """Add a row. The caption goes beside ``line`` in a wide diagram, and below it otherwise."""
        if self._has_caption_column:
            self._grid.add_row(time, line, caption)
            return
        for row in (line, caption):
            if row:
                self._grid.add_row(time, row)
                time = ""

    def _render_logs(self, logs: Mapping[str, NodeLogSummary]) -> Text:
        """Render each log as its entries' terms, in subscript unless the node knows they are committed."""
        line = Text()
        for node in self._lane_offsets:
            log = logs.get(node, NodeLogSummary(terms=(), committed=0))
            terms = "".join(map(str, log.terms))
            line.append(terms[: log.committed], style="green")
            line.append(terms[log.committed :].translate(SUBSCRIPT_DIGITS), style="yellow")
            line.append(" " * (self._log_width - len(terms)))
        return line

    def _render_event_lanes(self, event: StoryEvent) -> Text:
        """Render the lanes for one event, with arrows for the requests or replies of ``event.node``.

        ``event.others`` holds the peers that the node exchanges messages with, and is empty for a local
        event. ``event.node`` is empty for an event that concerns no particular node.
        """
        cells = [" "] * len(self._header)
        for node, offset in self._lane_offsets.items():
            cells[offset] = LANE_SYMBOLS.get(self._lane_states.get(node, ""), "│")
        if not event.node:
            return Text("".join(cells), style="dim cyan")

        # Draw one horizontal line across all the lanes involved.
        node_offset = self._lane_offsets[event.node]
        involved_offsets = [node_offset, *(self._lane_offsets[peer] for peer in event.others)]
        left, right = min(involved_offsets), max(involved_offsets)
        cells[left:right] = "─" * (right - left)

        # A request points at the peer, and a reply points back at the node.
        for peer, has_accepted in event.others.items():
            peer_offset = self._lane_offsets[peer]
            is_request = has_accepted is None
            if is_request:
                cells[peer_offset] = "◀" if peer_offset < node_offset else "▶"
            else:
                cells[peer_offset] = "✓" if has_accepted else "✗"
                if peer_offset < node_offset:
                    cells[node_offset - 1] = "▶"
                else:
                    cells[node_offset + 1] = "◀"
        cells[node_offset] = "●" if event.others else EVENT_SYMBOLS.get(event.state, "★")

        line = Text("".join(cells), style="cyan")
        for symbol, style in SYMBOL_STYLES.items():
            line.highlight_words([symbol], style)
        return line


def _render_caption(event: StoryEvent) -> Text:
    if not event.others:
        return Text(event.text, style="bold")
    is_request = None in event.others.values()
    if event.message and is_request:
        return Text.assemble((f"{event.message}: ", "cyan"), event.text)
    return Text(event.text)
