// The Stories view: guided scenarios, each on a new cluster of real processes (playground/stories.py).

import { clusterDiagram, nodeTable, shardsCard, timeline } from "./cluster.js";
import { playground, sendCommand } from "./control.js";
import {
  button,
  card,
  columns,
  h,
  mutedText,
  notice,
  patchChildren,
  row,
  runAndReport,
  setChildren,
} from "./dom.js";
import { networkDiagram } from "./drawings.js";
import { writeOutcomeTable } from "./faults.js";
import { subscribe } from "./model.js";
import { playbackControls } from "./player.js";

const STORY_DURATION_MS = 120_000;

export function storiesView(container, signal) {
  const [errorBox, content] = [h("div", { role: "alert" }), h("div", { class: "stack" })];
  const runCommand = (name, fields) => runAndReport(errorBox, () => sendCommand(name, fields));
  let [currentStory, draw, storyController] = [];
  setChildren(container, errorBox, content);
  subscribe(signal, () => {
    const name = playground.story?.name ?? "";
    if (name !== currentStory) {
      storyController?.abort();
      [currentStory, storyController] = [name, new AbortController()];
      setChildren(content);
      draw = name
        ? mountStory(content, AbortSignal.any([signal, storyController.signal]), runCommand)
        : () => patchChildren(content, storyMenu(runCommand));
    }
    draw();
  });
}

function storyMenu(runCommand) {
  const storyCard = ({ name, title, summary }) =>
    card(
      title,
      h("p", {}, summary),
      button("Begin", () => runCommand("story", { name }), {
        class: "main",
        "aria-label": `Begin: ${title}`,
      }),
    );
  return [
    mutedText("Each takes two minutes, and replaces the playground's cluster and its keys with a new one."),
    columns(playground.stories.map(storyCard)),
  ];
}

/** Draw the clients if the story is about clients rather than nodes. Otherwise return null. */
function clientDiagram() {
  const { figures, arrows } = playground.scene ?? {};
  if (!figures) return null;
  const legend = mutedText("Solid arrow: the write is accepted. Dotted arrow: it is rejected.");
  return card("Clients", networkDiagram(figures, arrows), legend);
}

/** Build the current story's layout in `container`, and return a function that redraws it. */
function mountStory(container, signal, runCommand) {
  const [scene, narration, writes, details] = [
    h("div"),
    h("div", { class: "story", "aria-live": "polite" }),
    h("div"),
    h("div", { class: "stack" }),
  ];
  const { title, steps } = playground.story;
  const controls = playbackControls(
    signal,
    () => STORY_DURATION_MS / steps,
    () => runCommand("next"),
    () => !playground.story || playground.story.texts.length === steps || Boolean(playground.story.failure),
  );
  setChildren(
    container,
    columns(
      scene,
      card(
        title,
        narration,
        row(
          controls,
          button("All stories", () => runCommand("reset")),
        ),
        writes,
      ),
    ),
    details,
  );
  controls[0].focus();
  return () => {
    const { texts, failure } = playground.story;
    const position = texts.length
      ? `Step ${texts.length} of ${steps}${texts.length === steps ? ". The end." : ""}`
      : "Starting the nodes …";
    patchChildren(
      narration,
      mutedText(position),
      h("p", {}, texts.at(-1)),
      failure && notice("bad", failure),
    );
    patchChildren(scene, clientDiagram() ?? shardsCard() ?? clusterDiagram());
    patchChildren(writes, playground.load.acknowledged > 0 && writeOutcomeTable());
    const previousSteps = card(
      "So far",
      h(
        "ol",
        {},
        texts.slice(0, -1).map((text) => h("li", {}, text)),
      ),
    );
    patchChildren(details, nodeTable(), columns(timeline(), previousSteps));
  };
}
