// The view of one key: its value, its history, and an editor that never overwrites an unseen change.

import { read, staleness, write } from "./api.js";
import { bytesOf, fromText, readable, toArray, toText, toUrl } from "./bytes.js";
import {
  badge,
  button,
  card,
  confirmed,
  counted,
  download,
  field,
  fill,
  form,
  h,
  notice,
  quiet,
  report,
  row,
} from "./dom.js";
import { historyPanel } from "./history.js";
import { cluster, may } from "./model.js";
import { difference, formatted, jsonError, valueBlock } from "./values.js";

// These are the unsaved edits, by user and key. They outlast the view, for example when a token expires.
const drafts = new Map();

const pathOf = (key) => `/v1/kv/${toUrl(key)}`;
const textArea = (label, text) =>
  field(label, h("textarea", { name: "value", rows: 10, spellcheck: "false" }, text), { class: "wide" });

/** Reads a key. A key that doesn't exist has the mod_revision 0. */
async function load(key) {
  try {
    const item = await read(pathOf(key), { format: "json" });
    return { ...item, bytes: bytesOf(item, "value") };
  } catch (error) {
    if (error.code !== "key_not_found") throw error;
    return { bytes: "", mod_revision: 0, isStale: error.isStale };
  }
}

/** Writes a value, and keeps the lease and the content type of `item`. */
function save(key, item, bytes) {
  const headers = item.content_type ? { "Content-Type": item.content_type } : {};
  return write(
    "PUT",
    pathOf(key),
    { if_revision: item.mod_revision, lease: item.lease },
    { headers, body: toArray(bytes) },
  );
}

/** Asks the user first if `bytes` should be JSON but aren't. `item` is the version that they replace. */
async function mayStore(key, item, bytes) {
  const isStructure = (value) => /^\s*[{[]/.test(value);
  const isExpected =
    /[/+]json\b/i.test(item.content_type ?? "") ||
    key.endsWith(".json") ||
    (item.bytes ? isStructure(item.bytes) && !jsonError(item.bytes) : isStructure(bytes));
  const error = isExpected && jsonError(bytes);
  return (
    !error || confirmed("Save invalid JSON?", `Programs that expect JSON in this key may fail. ${error}`)
  );
}

export function newKeyPanel(prefix, onCreated) {
  const name = field("Key", h("input", { name: "key", required: "", value: toText(prefix) }), {
    class: "wide",
  });
  async function create({ key, value }) {
    if (!(await mayStore(key, {}, fromText(value)))) return;
    await save(fromText(key), { mod_revision: 0 }, fromText(value));
    onCreated(fromText(key));
  }
  return card("New key", form("Create", [name, textArea("Value", "")], create));
}

export function keyPanel(place, key, onChanged) {
  const [content, past, result] = [h("div", { tabindex: -1 }), h("div"), h("div", { role: "status" })];
  const draftId = `${cluster.user.name} ${key}`;

  function show(message) {
    drafts.delete(draftId);
    report(result, async () => (present(await load(key)), message));
  }

  function present(item) {
    const isStale = item.stale || item.isStale;
    fill(
      past,
      isStale
        ? card("History", quiet("The history needs a quorum."))
        : historyPanel(key, (old) => revertOf(item, old)),
    );
    if (!item.mod_revision) {
      const doubt =
        item.isStale && notice("warn", "Stale: this node's copy lacks the key, but it may exist.");
      return fill(content, doubt || quiet("This key doesn't exist."));
    }
    const value = formatted(item.bytes);
    const facts = [
      counted(item.bytes.length, "byte"),
      `revision ${item.mod_revision}`,
      `version ${item.version}`,
      item.content_type,
      item.lease && `lease ${item.lease}`,
    ];
    const changes = may("write", key) && [
      button("Edit", () => edit(item), { class: "main" }),
      button("Delete", () => report(result, () => remove(item))),
    ];
    const saveFile = button("Download", () =>
      download(new Blob([toArray(item.bytes)], { type: "application/octet-stream" }), readable(key)),
    );
    fill(
      content,
      staleness(item),
      quiet(badge("", value.kind), " ", facts.filter(Boolean).join(" · ")),
      valueBlock(value),
      row(changes, saveFile),
    );
    content.focus();
  }

  function edit(seen, draft) {
    // A text area would change the line ends.
    const text = seen.bytes.includes("\r") ? null : toText(seen.bytes);
    const conflict = h("div", { role: "alert" });
    async function submit({ value }) {
      const bytes = text === null ? atob(value) : fromText(value);
      if (!(await mayStore(key, seen, bytes))) return;
      try {
        const { revision } = await save(key, seen, bytes);
        show(`Saved as revision ${revision}.`);
      } catch (error) {
        if (error.code !== "condition_failed") throw error;
        const theirs = await load(key);
        if (theirs.mod_revision && theirs.bytes === bytes) return show("The key has this value already.");
        const what = theirs.mod_revision
          ? `changed this key meanwhile, in revision ${theirs.mod_revision}`
          : "deleted this key meanwhile";
        fill(
          conflict,
          notice(
            "warn",
            `Not saved: someone else has ${what}. Their change is below. Save again to replace it with your text.`,
          ),
          difference(seen.bytes, theirs.bytes),
        );
        seen = theirs;
      }
    }
    fill(result);
    fill(
      content,
      form(
        "Save",
        textArea(text === null ? "Value in base64" : "Value", draft ?? text ?? btoa(seen.bytes)),
        submit,
        button("Cancel", () => show()),
      ),
      conflict,
    );
    const [area, opened] = [content.querySelector("textarea"), seen];
    area.oninput = () => drafts.set(draftId, [opened, area.value]);
    area.focus();
  }

  /** A key with a lease can't be reverted. */
  function revertOf(seen, old) {
    const isHeld = seen.lease || old.lease;
    if (isHeld || old.mod_revision === seen.mod_revision || !may("write", key)) return null;
    return async () => {
      const question = `Revert ${readable(key)} to revision ${old.mod_revision}?`;
      const effect =
        "Its value from then is saved as a new version, unless the key has changed since you opened it.";
      if (!(await confirmed(question, effect))) return;
      await report(result, async () => {
        try {
          const item = { mod_revision: seen.mod_revision, content_type: old.content_type };
          const { revision } = await save(key, item, bytesOf(old, "value"));
          drafts.delete(draftId);
          present(await load(key));
          onChanged();
          return `Reverted, as revision ${revision}.`;
        } catch (error) {
          if (error.code !== "condition_failed") throw error;
          present(await load(key));
          throw new Error(
            "Not reverted: someone else has changed this key meanwhile. Their change is below.",
          );
        }
      });
      result.scrollIntoView({ block: "nearest" });
    };
  }

  async function remove({ mod_revision }) {
    if (
      !(await confirmed(
        `Delete ${readable(key)}?`,
        `It is deleted on all nodes, unless it has changed since revision ${mod_revision}.`,
      ))
    )
      return;
    await write("DELETE", pathOf(key), { if_revision: mod_revision });
    present({ mod_revision: 0 });
    onChanged();
    return "Deleted.";
  }

  fill(place, card(readable(key), result, content), past);
  drafts.has(draftId) ? edit(...drafts.get(draftId)) : show();
}
