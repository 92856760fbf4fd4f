// Guided stories. Each runs on a new cluster of real processes (playground/stories.py).

import { nodeTable, shards, timeline } from "./cluster.js";
import { command, pictureWithFaults, playground } from "./control.js";
import { button, card, columns, fill, h, notice, quiet, report, row, update } from "./dom.js";
import { network } from "./drawings.js";
import { loadCounts } from "./faults.js";
import { follow } from "./model.js";
import { player } from "./player.js";

const STORY_MS = 120_000;

export function storiesView(place, signal) {
  const [failure, content] = [h("div", { role: "alert" }), h("div", { class: "stack" })];
  const act = (name, fields) => report(failure, () => command(name, fields));
  let [shown, draw, leaving] = [];
  fill(place, failure, content);
  follow(signal, () => {
    const name = playground.story?.name ?? "";
    if (name !== shown) {
      leaving?.abort();
      [shown, leaving] = [name, new AbortController()];
      fill(content);
      draw = name
        ? stage(content, AbortSignal.any([signal, leaving.signal]), act)
        : () => update(content, choices(act));
    }
    draw();
  });
}

function choices(act) {
  const choice = ({ name, title, summary }) =>
    card(
      title,
      h("p", {}, summary),
      button("Begin", () => act("story", { name }), { class: "main", "aria-label": `Begin: ${title}` }),
    );
  return [
    quiet("Each takes two minutes, and replaces the playground's cluster and its keys with a new one."),
    columns(playground.stories.map(choice)),
  ];
}

/** Draws the clients of a story that is about them rather than about the nodes. */
function clients() {
  const { figures, arrows } = playground.scene ?? {};
  if (!figures) return null;
  const legend = quiet("Solid arrow: the write is accepted. Dotted arrow: it is rejected.");
  return card("Clients", network(figures, arrows), legend);
}

/** Sets up the stage of a story, and returns a function that redraws it. */
function stage(place, signal, act) {
  const [scene, text, writes, rest] = [
    h("div"),
    h("div", { class: "story", "aria-live": "polite" }),
    h("div"),
    h("div", { class: "stack" }),
  ];
  const { title, steps } = playground.story;
  const controls = player(
    signal,
    () => STORY_MS / steps,
    () => act("next"),
    () => !playground.story || playground.story.texts.length === steps || Boolean(playground.story.failure),
  );
  fill(
    place,
    columns(
      scene,
      card(
        title,
        text,
        row(
          controls,
          button("All stories", () => act("reset")),
        ),
        writes,
      ),
    ),
    rest,
  );
  controls[0].focus();
  return () => {
    const { texts, failure } = playground.story;
    const position = texts.length
      ? `Step ${texts.length} of ${steps}${texts.length === steps ? ". The end." : ""}`
      : "Starting the nodes …";
    update(text, quiet(position), h("p", {}, texts.at(-1)), failure && notice("bad", failure));
    update(scene, clients() ?? shards() ?? pictureWithFaults());
    update(writes, playground.load.acknowledged > 0 && loadCounts());
    const earlier = card(
      "So far",
      h(
        "ol",
        {},
        texts.slice(0, -1).map((each) => h("li", {}, each)),
      ),
    );
    update(rest, nodeTable(), columns(timeline(), earlier));
  };
}
