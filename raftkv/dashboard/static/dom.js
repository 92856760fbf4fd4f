// Building blocks of the page. Text is never parsed as HTML, so keys and values can't inject any.

const SVG = new Set(["svg", "g", "circle", "line", "path", "rect", "text"]);
const HANDLERS = ["onclick", "onsubmit", "onchange", "oninput"];

const nodesOf = (children) =>
  children
    .flat(Infinity)
    .filter((child) => child || child === 0)
    .map((child) => (child instanceof Node ? child : new Text(child)));

/** Creates an element. Attributes and children that are false, null or undefined are left out. */
export function h(tag, attributes = {}, ...children) {
  const made = SVG.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (HANDLERS.includes(name)) made[name] = value;
    else if (value !== false && value != null) made.setAttribute(name, value);
  }
  for (const child of nodesOf(children)) made.append(child);
  return made;
}

/** Replaces the content of `parent`. */
export const fill = (parent, ...children) => parent.replaceChildren(...nodesOf(children));

/**
 * Like `fill`, but changes only what differs, so that focus, selection and scrolling stay. An element isn't
 * reused for another `data-subject`, so a button that has the focus keeps its target when rows move.
 */
export function update(parent, ...children) {
  const wanted = nodesOf(children);
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
  wanted.forEach((next, index) => {
    const old = parent.childNodes[index];
    // An option is cloned, so that it isn't selected.
    if (!old) return parent.append(next instanceof HTMLOptionElement ? next.cloneNode(true) : next);
    if (old.nodeName !== next.nodeName || old.dataset?.subject !== next.dataset?.subject)
      return old.replaceWith(next);
    if (old instanceof Text) return old.data === next.data || (old.data = next.data);
    for (const name of old.getAttributeNames()) if (!next.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value } of next.attributes)
      if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    for (const name of HANDLERS) old[name] = next[name];
    update(old, [...next.childNodes]);
  });
}

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
export const number = (value, digits = 0) =>
  value?.toLocaleString("en", { maximumFractionDigits: digits }) ?? "–";
export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

export const card = (title, ...content) => h("section", {}, h("h2", {}, title), content);
export const columns = (...content) => h("div", { class: "columns" }, content);
export const row = (...content) => h("div", { class: "row" }, content);
export const quiet = (...content) => h("p", { class: "quiet" }, content);
export const badge = (tone, text) => h("span", { class: `badge ${tone}` }, text);
/** Shows a lease id, a token or a revision, which must not be broken across lines. */
export const whole = (...content) => h("span", { class: "whole" }, content);
export const notice = (tone, ...content) => h("div", { class: `notice ${tone}` }, content);
export const button = (text, onclick, more) => h("button", { type: "button", onclick, ...more }, text);
export const field = (text, control, more) => h("label", more, h("span", {}, text), control);
export const options = (values) => values.map((value) => h("option", { value }, value));
export const scrolling = (label, ...content) =>
  h("div", { class: "scroll", tabindex: 0, role: "group", "aria-label": label }, content);

export function table(label, heads, rows) {
  const head = h(
    "tr",
    {},
    heads.map((text) => h("th", { scope: "col" }, text)),
  );
  const body = rows.map((cells) =>
    h(
      "tr",
      {},
      cells.map((cell, index) => h("td", { "data-head": heads[index] }, cell)),
    ),
  );
  return scrolling(label, h("table", {}, h("thead", {}, head), h("tbody", {}, body)));
}

/** Shows in `place` the text that `work` returns, or why it failed. */
export async function report(place, work) {
  try {
    const text = await work();
    fill(place, text && notice("good", text));
  } catch (error) {
    fill(place, notice("bad", error.message));
  }
}

/** Returns a form that calls `submit` with its values by name, one call at a time, and reports the result. */
export function form(label, fields, submit, ...moreButtons) {
  const result = h("div", { role: "status" });
  const send = h("button", { class: "main" }, label);
  async function onsubmit(event) {
    event.preventDefault();
    if (send.ariaDisabled) return;
    send.ariaDisabled = "true";
    await report(result, () => submit(Object.fromEntries(new FormData(event.target))));
    send.ariaDisabled = null;
  }
  return h("form", { onsubmit }, row(fields, send, moreButtons), result);
}

/** Asks the user to confirm what will happen. Resolves to whether the user agrees. */
export function confirmed(question, consequences, tone = "") {
  const dialog = h(
    "dialog",
    { "aria-labelledby": "question", "aria-describedby": "consequences" },
    h("h2", { id: "question" }, question),
    h("p", { id: "consequences" }, consequences),
    row(
      button("Cancel", () => dialog.close()),
      button("Confirm", () => dialog.close("yes"), { class: `main ${tone}` }),
    ),
  );
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.onclose = () => {
      dialog.remove();
      resolve(dialog.returnValue === "yes");
    };
  });
}

/** Calls `work` with pauses of `ms`, while the page is visible, until `signal` aborts. */
export async function repeat(ms, signal, work) {
  while (!signal?.aborted) {
    if (!document.hidden) await work();
    await sleep(ms);
  }
}

export function download(blob, name) {
  const href = URL.createObjectURL(blob);
  h("a", { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
