// DOM helpers and basic widgets. Text is never parsed as HTML, so keys and values can't inject markup.

const SVG_TAGS = new Set(["svg", "g", "circle", "line", "path", "rect", "text"]);
const EVENT_HANDLERS = ["onclick", "onsubmit", "onchange", "oninput", "onkeydown"];
const DOUBLE_CLICK_MS = 500;
const DOUBLE_CLICK_PIXELS = 5;
const PREVIEW_LENGTH = 100;

const toDomNodes = (children) =>
  children
    .flat(Infinity)
    .filter((child) => child || child === 0)
    .map((child) => (child instanceof Node ? child : new Text(child)));

/** Create an element. Attributes and children that are false, null or undefined are omitted. */
export function h(tag, attributes = {}, ...children) {
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (EVENT_HANDLERS.includes(name)) element[name] = value;
    else if (value !== false && value != null) element.setAttribute(name, value);
  }
  for (const child of toDomNodes(children)) element.append(child);
  return element;
}

/** Replace the children of `parent`. */
export const setChildren = (parent, ...children) => parent.replaceChildren(...toDomNodes(children));

/**
 * Like `setChildren`, but patch only the differences, to preserve focus, selection and scroll position.
 *
 * An element is never reused for a different `data-subject`, so that a focused button can't act on another
 * record when rows move.
 */
export function patchChildren(parent, ...children) {
  const newNodes = toDomNodes(children);
  while (parent.childNodes.length > newNodes.length) parent.lastChild.remove();
  newNodes.forEach((newNode, index) => {
    const oldNode = parent.childNodes[index];
    // Clone an <option>, so that its selected state isn't carried over.
    if (!oldNode)
      return parent.append(newNode instanceof HTMLOptionElement ? newNode.cloneNode(true) : newNode);
    if (oldNode.nodeName !== newNode.nodeName || oldNode.dataset?.subject !== newNode.dataset?.subject)
      return oldNode.replaceWith(newNode);
    if (oldNode instanceof Text) return oldNode.data === newNode.data || (oldNode.data = newNode.data);
    for (const name of oldNode.getAttributeNames())
      if (!newNode.hasAttribute(name)) oldNode.removeAttribute(name);
    for (const { name, value } of newNode.attributes)
      if (oldNode.getAttribute(name) !== value) oldNode.setAttribute(name, value);
    for (const name of EVENT_HANDLERS) oldNode[name] = newNode[name];
    patchChildren(oldNode, [...newNode.childNodes]);
  });
}

/** Return whether the user has selected text in `element`, which a change might deselect. */
export const hasSelection = (element) =>
  !getSelection().isCollapsed && getSelection().containsNode(element, true);

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
export const formatNumber = (value, digits = 0) =>
  value?.toLocaleString("en", { maximumFractionDigits: digits }) ?? "–";
export const formatCount = (count, noun) => `${formatNumber(count)} ${noun}${count === 1 ? "" : "s"}`;

export const card = (title, ...content) => h("section", {}, h("h2", {}, title), content);
export const columns = (...content) => h("div", { class: "columns" }, content);
export const stack = (...content) => h("div", { class: "stack" }, content);
/** Place a story's `text` beside the `scene` that it describes, so that a laptop's screen shows both. */
export const stage = (text, scene) => h("div", { class: "stage stack" }, text, scene);
export const row = (...content) => h("div", { class: "row" }, content);
export const mutedText = (...content) => h("p", { class: "quiet" }, content);
/** Return a colored label. A `tone` is a CSS color class, such as "good", "warn" or "bad". */
export const badge = (tone, text) => h("span", { class: `badge ${tone}` }, text);
/** Prevent line breaks in a value such as a lease id, token or revision. */
export const noWrap = (...content) => h("span", { class: "whole" }, content);
export const notice = (tone, ...content) => h("div", { class: `notice ${tone}` }, content);
export const field = (text, control, attributes) => h("label", attributes, h("span", {}, text), control);
export const checkbox = (label, name, isChecked, value) =>
  h(
    "label",
    { class: "check", "data-subject": value },
    h("input", { type: "checkbox", name, value, checked: isChecked && "" }),
    label,
  );
export const selectOptions = (values) => values.map((value) => h("option", { value }, value));
export const scrollArea = (label, ...content) =>
  h("div", { class: "scroll", tabindex: 0, role: "group", "aria-label": label }, content);

// The buttons whose action is in progress, with the label that they had. A redraw may give one a new purpose.
const busyButtons = new WeakMap();

/** Return a button that ignores clicks while it is `aria-disabled`, or while `action` is in progress. */
export function button(text, action, attributes) {
  async function onclick(event) {
    const element = event.currentTarget;
    if (element.ariaDisabled === "true" || busyButtons.get(element) === text) return;
    busyButtons.set(element, text);
    try {
      await action(event);
    } finally {
      busyButtons.delete(element);
    }
  }
  return h("button", { type: "button", onclick, ...attributes }, text);
}

/** Return a button such as Next, on which every click counts, however quickly it follows the last. */
export const stepButton = (text, onclick, attributes) =>
  h("button", { type: "button", onclick, "data-steps": "", ...attributes }, text);

/**
 * Ignore the second click of a double click on a button or link, and the repeats of a held Enter key.
 *
 * It would repeat the action, or hit what has moved under the pointer: another row, a dialog or a new page.
 */
export function ignoreDoubleClicks() {
  let first = null;
  function onClick(event) {
    // `detail` counts a mouse's clicks. It is 0 for the keyboard, and may stay 1 on a touch screen.
    if (!event.detail) return;
    const { timeStamp, clientX: x, clientY: y } = event;
    const control = event.target.closest("a, button, [role=button]");
    const isSecond =
      first &&
      (event.detail > 1 ||
        (timeStamp - first.timeStamp < DOUBLE_CLICK_MS &&
          Math.hypot(x - first.x, y - first.y) <= DOUBLE_CLICK_PIXELS));
    if (
      isSecond &&
      !(control?.matches("[data-steps]") && control.textContent === first.control.textContent)
    ) {
      event.preventDefault();
      event.stopPropagation();
    } else first = control && { control, timeStamp, x, y };
  }
  function onKeyDown(event) {
    if (event.repeat && event.key === "Enter" && !event.target.matches("textarea, [data-steps]"))
      event.preventDefault();
  }
  addEventListener("click", onClick, { capture: true });
  addEventListener("keydown", onKeyDown, { capture: true });
  addEventListener("input", () => (first = null), { capture: true });
}

export function table(label, headings, rows) {
  const headerRow = h(
    "tr",
    {},
    headings.map((text) => h("th", { scope: "col" }, text)),
  );
  const body = rows.map((cells) =>
    h(
      "tr",
      {},
      cells.map((cell, index) => h("td", { "data-head": headings[index] }, cell)),
    ),
  );
  return scrollArea(
    label,
    h(
      "table",
      { class: headings.length > 3 && "many-columns" },
      h("thead", {}, headerRow),
      h("tbody", {}, body),
    ),
  );
}

/** Return the notice for a failed action. See `reviseQuorumErrors`. */
export function errorNotice(error, preface = "") {
  const element = notice("bad", preface + error.message);
  if (error.laterMessage)
    Object.assign(element.dataset, { failedAt: Date.now(), later: preface + error.laterMessage });
  return element;
}

/** Put the errors that say "no quorum" into the past, given that there was a quorum at the time `quorumAt`. */
export function reviseQuorumErrors(quorumAt) {
  for (const element of document.querySelectorAll("[data-later]"))
    if (element.dataset.failedAt < quorumAt) element.replaceWith(notice("warn", element.dataset.later));
}

/** Show a modal confirmation dialog. Resolve to true if the user confirms. */
export async function confirmDialog(question, consequences, tone = "") {
  const dialog = h(
    "dialog",
    { "aria-labelledby": "question", "aria-describedby": "consequences" },
    h("h2", { id: "question" }, question),
    h("p", { id: "consequences" }, consequences),
    row(
      // Not "Cancel", which is itself an action to confirm.
      button("Go back", () => dialog.close()),
      button("Confirm", () => dialog.close("yes"), { class: `main ${tone}` }),
    ),
  );
  return (await showDialog(dialog)) === "yes";
}

/** Return the start of a long `text`, with an ellipsis. This is for a link that leads to the whole text. */
export function abbreviate(text, maxLength = PREVIEW_LENGTH) {
  // Don't split a surrogate pair.
  return text.length > maxLength ? `${text.slice(0, maxLength).replace(/[\ud800-\udbff]$/, "")}…` : text;
}

/** Render an optional `text`. If it is long, render its start, and a button that shows all of it. */
export const longText = (text, maxLength = PREVIEW_LENGTH) =>
  text?.length > maxLength ? [abbreviate(text, maxLength), " ", showAllButton(() => text)] : text;

export function showAllButton(getText) {
  function show() {
    const dialog = h(
      "dialog",
      { "aria-label": "The whole text" },
      scrollArea("Text", h("pre", {}, getText())),
      row(button("Close", () => dialog.close())),
    );
    return showDialog(dialog);
  }
  return button("Show all", show);
}

/** Show `dialog` as a modal, and remove it when it closes. Resolve to its return value. */
export function showDialog(dialog) {
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.onclose = () => {
      dialog.remove();
      resolve(dialog.returnValue);
    };
  });
}

/** Close the open dialogs, as if the user had declined. */
export function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
}

/** Call `action` repeatedly until `signal` aborts. Calls are skipped while the page is hidden. */
export async function pollWhileVisible(intervalMs, signal, action) {
  while (!signal?.aborted) {
    if (!document.hidden) await action();
    await sleep(intervalMs);
  }
}

export function download(blob, name) {
  const href = URL.createObjectURL(blob);
  h("a", { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
