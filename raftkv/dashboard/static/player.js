// Plays the steps of a story or a trace by itself, at a speed that the user chooses.

import { button, field, h, repeat } from "./dom.js";

/**
 * Returns the controls. `advance` goes to the next step, and `isOver` returns whether there is none. At
 * normal speed, a step takes `stepMs`.
 */
export function player(signal, stepMs, advance, isOver) {
  let [isPlaying, isBusy, shownAt] = [false, false, Date.now()];

  function setPlaying(value) {
    [isPlaying, play.textContent] = [value, value ? "Pause" : "Play"];
  }
  async function step() {
    if (isBusy || isOver()) return;
    [isBusy, next.ariaDisabled] = [true, "true"];
    await advance();
    [isBusy, shownAt] = [false, Date.now()];
  }
  function tick() {
    if (isPlaying && isOver()) setPlaying(false);
    play.ariaDisabled = isOver() ? "true" : null;
    next.ariaDisabled = isBusy ? "true" : play.ariaDisabled;
    if (isPlaying && Date.now() - shownAt >= stepMs() / speed.value) step();
  }
  const next = button("Next", step, { class: "main" });
  const play = button("Play", () => setPlaying(!isPlaying && !isOver()));
  const speed = h(
    "select",
    {},
    [1, 2, 5, 50].map((value) => h("option", { value }, `${value}×`)),
  );
  repeat(20, signal, tick);
  return [next, play, field("Speed", speed)];
}
