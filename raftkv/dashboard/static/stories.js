// The Stories view: guided scenarios, each on a new cluster of real processes (playground/stories.py).

import { showErrors } from "./actions.js";
import { percentEncode } from "./bytes.js";
import { clusterDiagram, logCard, shardsCard, timeline } from "./cluster.js";
import { playground, sendCommand } from "./control.js";
import {
  button,
  card,
  columns,
  h,
  mutedText,
  notice,
  patchChildren,
  pollWhileVisible,
  row,
  setChildren,
  stack,
  stage,
} from "./dom.js";
import { describeLinks, networkDiagram } from "./drawings.js";
import { writeOutcomeTable } from "./faults.js";
import { hashingCards } from "./hashing.js";
import { send } from "./http.js";
import { subscribe } from "./model.js";
import { playbackControls } from "./player.js";
import { valuePreview } from "./values.js";

const STORY_DURATION_MS = 120_000;
const COPY_POLL_INTERVAL_MS = 500;
const COPY_TIMEOUT_MS = 1500;

export function storiesView(container, signal) {
  const [errorBox, content] = [h("div", { role: "alert" }), h("div", { class: "stack" })];
  const runCommand = (name, fields) => showErrors(errorBox, () => sendCommand(name, fields));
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
  const legend = mutedText(
    describeLinks(arrows, {
      good: "Solid arrow: the write is accepted.",
      bad: "Dotted arrow: the write is rejected.",
    }),
  );
  return card("Clients", networkDiagram(figures, arrows), legend);
}

/** Return a card that shows each node's own value of `key`, until `signal` aborts. */
function copiesCard(key, signal) {
  const copies = h("dl", { class: "copies" });
  async function readCopy({ name, url }) {
    const target = `${url}/v1/kv/${percentEncode(key)}?consistency=stale&format=json`;
    const value = await send(target, { timeout: COPY_TIMEOUT_MS })
      .then(async (response) => valuePreview(await response.json()))
      .catch((error) => h("small", {}, error.code === "key_not_found" ? "(no such key)" : "(unknown)"));
    return h("div", {}, h("dt", {}, name), h("dd", {}, value));
  }
  pollWhileVisible(COPY_POLL_INTERVAL_MS, signal, async () =>
    patchChildren(copies, await Promise.all(playground.nodes.map(readCopy))),
  );
  return card(
    `Each node's copy of "${key}"`,
    copies,
    mutedText("A node changes its copy when it applies a committed entry."),
  );
}

function describePosition({ texts, steps, is_busy }) {
  if (!texts.length) return is_busy && "Starting the nodes …";
  const position = `Step ${texts.length} of ${steps}`;
  if (texts.length === steps) return `${position}. The end.`;
  return is_busy ? `${position}. Waiting for the nodes …` : position;
}

/** Build the current story's layout in `container`, and return a function that redraws it. */
function mountStory(container, signal, runCommand) {
  const narration = h("div", { class: "story", "aria-live": "polite" });
  const writes = stack();
  const scene = columns();
  const previousSteps = stack();
  const { name, title, steps, panels, key } = playground.story;
  const controls = playbackControls(
    signal,
    () => STORY_DURATION_MS / steps,
    () => runCommand("next"),
    () => !playground.story || playground.story.texts.length === steps || Boolean(playground.story.failure),
    () => playground.story?.is_busy,
  );
  function restart() {
    controls[0].focus();
    return runCommand("story", { name });
  }
  setChildren(
    container,
    stage(
      stack(
        card(
          title,
          narration,
          row(
            controls,
            button("All stories", () => runCommand("reset")),
          ),
        ),
        key && copiesCard(key, signal),
        panels.includes("writes") && writes,
      ),
      scene,
    ),
    previousSteps,
  );
  // The menu may have been scrolled.
  scrollTo(0, 0);
  controls[0].focus();
  return () => {
    const { texts, failure } = playground.story;
    patchChildren(
      narration,
      mutedText(describePosition(playground.story)),
      failure
        ? notice("bad", h("p", {}, failure), button("Restart the story", restart, { class: "main" }))
        : h("p", {}, texts.at(-1)),
    );
    patchChildren(writes, card("Writes", writeOutcomeTable()));
    const hashing = playground.scene?.hashing;
    const details = [panels.includes("log") && logCard(), panels.includes("timeline") && timeline()];
    patchChildren(
      scene,
      hashing ? hashingCards(hashing) : (clientDiagram() ?? shardsCard() ?? clusterDiagram()),
      details.some(Boolean) && stack(details),
    );
    const items = (failure ? texts : texts.slice(0, -1)).map((text) => h("li", {}, text));
    patchChildren(previousSteps, items.length > 0 && card("So far", h("ol", {}, items)));
  };
}
