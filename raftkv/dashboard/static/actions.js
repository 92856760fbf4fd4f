// Runs what the user asks for, and reports it: forms, buttons, progress and results.
//
// An action reports next to its form or button. Once that is gone, because the user has closed a dialog or
// opened another view, it reports at the top of the page instead. So it never seems cancelled while it runs.

import { button, errorNotice, h, notice, patchChildren, row, setChildren, showDialog } from "./dom.js";

const REDRAW_INTERVAL_MS = 200;
// A quicker action shows only its result.
const QUIET_MS = 1000;
const IN_PROGRESS = "In progress. It can't be cancelled any more.";

// Each is {container, title, quietSince, progress}. Only an action of several requests has `progress`.
const running = new Set();
const [progressList, resultList] = [h("div"), h("div")];

/** Shows the actions whose own place is gone. The shell puts it on the page. */
export const actionTray = h("div", { id: "actions", role: "status" }, progressList, resultList);

/** Return whether an action is under way that stops if the page is closed. */
export const hasUnfinishedSteps = () => [...running].some(({ progress }) => progress);

/** Drop the previous user's progress and results. */
export function forgetActions() {
  running.clear();
  setChildren(progressList);
  setChildren(resultList);
}

const findTitle = (container) => container.closest("section, dialog")?.querySelector("h2")?.textContent;
const titleLine = (title) => title && h("div", {}, h("strong", {}, title));

function drawProgress() {
  const dialog = document.querySelector("dialog");
  const displaced = [];
  for (const action of running) {
    const { container, title, progress } = action;
    const text = progress ?? IN_PROGRESS;
    if (!container.isConnected) displaced.push(notice("", titleLine(title), text));
    // The action may be waiting for the user's confirmation.
    else if (!progress && dialog && !dialog.contains(container)) action.quietSince = Date.now();
    else if (progress || Date.now() - action.quietSince >= QUIET_MS)
      patchChildren(container, notice("", text));
  }
  patchChildren(progressList, displaced);
}

/** Show the notice `result` in `container`, and also at the top of the page if the user may miss it there. */
export function showResult(container, result, title = findTitle(container)) {
  setChildren(container, result);
  const willBeOverwritten = [...running].some((action) => action.container === container);
  if (!result || (container.isConnected && !willBeOverwritten)) return;
  const copy = result.cloneNode(true);
  const entry = h(
    "div",
    { class: "displaced" },
    copy,
    button("Dismiss", () => entry.remove()),
  );
  copy.prepend(titleLine(title) || "");
  resultList.append(entry);
}

/**
 * Run `action(onProgress)`, and show its progress, and then its error or result, in `container`.
 *
 * The result is a message, a notice, or nothing. `title` defaults to the heading of the card or dialog.
 */
export async function runAndReport(container, action, title = findTitle(container)) {
  const state = { container, title, quietSince: Date.now() };
  const timer = setInterval(
    () => (running.has(state) ? drawProgress() : clearInterval(timer)),
    REDRAW_INTERVAL_MS,
  );
  running.add(state);
  let result;
  try {
    const message = await action((text) => {
      state.progress = text;
      drawProgress();
    });
    result = message instanceof Node ? message : message && notice("good", message);
  } catch (error) {
    result = errorNotice(error);
  }
  if (running.delete(state)) showResult(container, result, title);
  drawProgress();
}

/** Run `load`, whose failure matters only while `container` is shown, and show its error there. */
export async function showErrors(container, load) {
  try {
    await load();
    setChildren(container);
  } catch (error) {
    setChildren(container, errorNotice(error));
  }
}

/**
 * Return [outcome, actionButton] for the live cards of a view. `onEnd()` is called after each action.
 *
 * `actionButton(label, subject, action, tone)` returns a button that reports in `outcome`. `subject`
 * is appended to its ARIA label. Without one, its action is on the whole `viewSubject`.
 */
export function makeActionButtons({ viewSubject, onEnd } = {}) {
  const outcome = h("div", { role: "status", class: "outcome" });
  function actionButton(label, subject, action, tone) {
    async function onclick({ currentTarget }) {
      async function run(onProgress) {
        const message = await action(onProgress);
        // The button is out of date until its card is next redrawn.
        if (message) currentTarget.ariaDisabled = "true";
        return message;
      }
      await runAndReport(outcome, run, subject ? `${label} ${subject}` : `${viewSubject}: ${label}`);
      onEnd?.();
    }
    return button(label, onclick, {
      class: tone,
      "aria-label": subject && `${label} ${subject}`,
      "data-subject": subject,
    });
  }
  return [outcome, actionButton];
}

/**
 * Return a form that passes its values, keyed by field name, to `submit` and shows the result.
 *
 * Further submissions are ignored while one is in progress. `submit` also gets a function that tells whether
 * the user has changed a field since, in which case it must not clear the form.
 */
export function form(label, fields, submit, ...extraButtons) {
  const result = h("div", { role: "status" });
  const submitButton = h("button", { class: "main" }, label);
  let hasTypedMore = false;
  const oninput = () => (hasTypedMore = true);
  async function onsubmit(event) {
    event.preventDefault();
    if (submitButton.ariaDisabled) return;
    submitButton.ariaDisabled = "true";
    hasTypedMore = false;
    const values = Object.fromEntries(new FormData(event.target));
    await runAndReport(result, () => submit(values, () => hasTypedMore));
    submitButton.ariaDisabled = null;
  }
  return h("form", { onsubmit, oninput }, row(fields, submitButton, extraButtons), result);
}

/**
 * Show a modal form until `submit` succeeds, and resolve to its result, or to nothing if the user goes back.
 *
 * If the dialog is closed while `submit` runs, this still waits for it.
 */
export async function formDialog(title, content, label, fields, submit) {
  let submission;
  async function submitAndClose(values) {
    await (submission = Promise.try(submit, values));
    dialog.close();
  }
  const dialog = h(
    "dialog",
    { "aria-labelledby": "question" },
    h("h2", { id: "question" }, title),
    content,
    form(
      label,
      fields,
      submitAndClose,
      button("Go back", () => dialog.close()),
    ),
  );
  const closed = showDialog(dialog);
  dialog.querySelector("input")?.focus();
  await closed;
  // The form reports an error.
  return submission?.catch(() => {});
}

addEventListener("beforeunload", (event) => hasUnfinishedSteps() && event.preventDefault());
