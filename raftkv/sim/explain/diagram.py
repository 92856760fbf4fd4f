"""Draws a story as a sequence diagram: a vertical line for each node or process, time runs down.

::

      n1    n2    n3    n4    n5
  log 1111  1111  11    1111  1111
  291 ◀─────◀─────●─────▶─────▶
      PreVote: poll for term 2.
  292 ✗─────✗────▶●◀────✗─────✗
      Rejected: entries are missing.
"""

from __future__ import annotations

from collections.abc import Mapping

from rich.console import Console
from rich.table import Table
from rich.text import Text

from raftkv.sim.world.story import LogView, Story, StoryStep

TIME_WIDTH = 5  # characters, at least

# A diagram that shows logs gives all lanes together this many characters.
LANES_WIDTH = 30

# Text is shown beside the lines only if this many characters are left for it.
TEXT_WIDTH = 36
SUBSCRIPT_DIGITS = str.maketrans("0123456789", "₀₁₂₃₄₅₆₇₈₉")
EMPTY_TEXT = Text()
STYLES = {"✓": "bold green", "✗": "bold red", "★": "bold green", "×": "bold red", "●": "bold", "│": "dim"}

# A lane is drawn with these signs while its node or process is in that state.
LANE_SYMBOLS = {"paused": "┊", "down": " ", "finished": " "}

# An event is drawn with the sign of the state that it leads to.
EVENT_SYMBOLS = {"paused": "‖", "down": "×", "finished": "┴"}


def render_story(story: Story, console: Console) -> str:
    """Returns the diagram of ``story``, with the width and the colours of ``console``."""
    with console.capture() as capture:
        console.print(SequenceDiagram(story, console.width).render())
    return "\n".join(line.rstrip() for line in capture.get().splitlines())


class SequenceDiagram:
    def __init__(self, story: Story, width: int) -> None:
        """``width`` is in characters."""
        self._story = story
        self._lane_width = LANES_WIDTH // len(story.first_logs) if story.first_logs else 0
        self._columns: dict[str, int] = {}
        self._header = ""
        for lane in story.lanes:
            self._columns[lane] = len(self._header)
            self._header += f"{lane} ".ljust(self._lane_width or 3)
        self._states: dict[str, str] = {}
        self._in_seconds = any(step.at_ms >= 1000 for step in story.steps) and not story.first_logs
        time = max(TIME_WIDTH, len(self._format_time(story.end_ms)))
        self._is_wide = width >= time + 1 + len(self._header) + TEXT_WIDTH
        self._grid = Table.grid(padding=(0, 1, 0, 0))
        self._grid.add_column(width=time, justify="right", style="dim")
        self._grid.add_column(no_wrap=self._is_wide, overflow="fold")
        if self._is_wide:
            self._grid.add_column(overflow="fold")

    def render(self) -> Table:
        story = self._story
        logs = story.first_logs
        self._add_row("s" if self._in_seconds else "ms", Text(self._header, style="bold"))
        if logs:
            self._add_row("log", self._render_logs(logs))
        for step in story.steps:
            if step.logs != logs:
                logs = step.logs
                self._add_row("log", self._render_logs(logs))
            self._add_row(self._format_time(step.at_ms), self._render_arrows(step), _render_caption(step))
            if step.state:
                self._states[step.node] = step.state
        if logs != story.last_logs:
            self._add_row("log", self._render_logs(story.last_logs))
        if story.omitted_steps:
            self._add_row("", words=Text(f"{story.omitted_steps} repeated steps are omitted.", style="dim"))
        if story.failure:
            self._add_row(self._format_time(story.end_ms), words=Text(story.failure, style="bold red"))
        return self._grid

    def _format_time(self, at_ms: int) -> str:
        return f"{at_ms / 1000:.3f}" if self._in_seconds else str(at_ms)

    def _add_row(self, time: str, line: Text = EMPTY_TEXT, words: Text = EMPTY_TEXT) -> None:
        """Adds a row, with ``words`` beside ``line`` if there is room, and otherwise below it."""
        if self._is_wide:
            self._grid.add_row(time, line, words)
            return
        for row in (line, words):
            if row:
                self._grid.add_row(time, row)
                time = ""

    def _render_logs(self, logs: Mapping[str, LogView]) -> Text:
        """Returns a line with each entry's term, in small digits unless the node knows it is committed."""
        line = Text()
        for node in self._columns:
            log = logs.get(node, LogView((), 0))
            terms = "".join(map(str, log.terms))
            line.append(terms[: log.committed], style="green")
            line.append(terms[log.committed :].translate(SUBSCRIPT_DIGITS), style="yellow")
            line.append(" " * (self._lane_width - len(terms)))
        return line

    def _render_arrows(self, step: StoryStep) -> Text:
        drawn = [" "] * len(self._header)
        for node, column in self._columns.items():
            drawn[column] = LANE_SYMBOLS.get(self._states.get(node, ""), "│")
        if not step.node:
            return Text("".join(drawn), style="dim cyan")
        hub = self._columns[step.node]
        ends = [hub, *(self._columns[other] for other in step.others)]
        drawn[min(ends) : max(ends)] = "─" * (max(ends) - min(ends))
        for other, answer in step.others.items():
            place = self._columns[other]
            if answer is None:
                drawn[place] = "◀" if place < hub else "▶"
            else:
                drawn[place] = "✓" if answer else "✗"
                drawn[hub - 1 if place < hub else hub + 1] = "▶" if place < hub else "◀"
        drawn[hub] = "●" if step.others else EVENT_SYMBOLS.get(step.state, "★")
        line = Text("".join(drawn), style="cyan")
        for sign, style in STYLES.items():
            line.highlight_words([sign], style)
        return line


def _render_caption(step: StoryStep) -> Text:
    if not step.others:
        return Text(step.text, style="bold")
    if step.message and None in step.others.values():
        return Text.assemble((f"{step.message}: ", "cyan"), step.text)
    return Text(step.text)
