// The New key card: creates a key from typed text or from a file, unless the key exists.

import { form } from "./actions.js";
import { decodeText, encodeUtf8, toUint8Array } from "./bytes.js";
import { trimInteger } from "./counters.js";
import { button, card, field, h } from "./dom.js";
import { keepDraft } from "./drafts.js";
import { confirmIfUnexpected, saveKey, textArea, ttlField } from "./saving.js";

function makeFields() {
  const keyInput = h("input", { name: "key", required: "" });
  const fileInput = h("input", { name: "file", type: "file", onchange: showValueSource });
  const valueField = textArea("Value", "");
  const removeButton = button("Remove the file", () => ((fileInput.value = ""), showValueSource()));
  function showValueSource() {
    valueField.hidden = fileInput.files.length > 0;
    removeButton.hidden = !valueField.hidden;
  }
  showValueSource();
  const fields = [
    field("Key", keyInput, { class: "wide" }),
    valueField,
    h("div", { class: "row wide" }, field("Or upload a file", fileInput), removeButton),
    h(
      "div",
      { class: "row wide" },
      ttlField(),
      field("Content type (optional)", h("input", { name: "type", placeholder: "text/plain", size: 16 })),
    ),
  ];
  return { keyInput, fileInput, editor: valueField.querySelector("textarea"), fields };
}

const isUnsaved = ({ editor, fileInput }) => Boolean(editor.value || fileInput.value);

async function readFile(file) {
  try {
    return new Uint8Array(await file.arrayBuffer());
  } catch {
    throw new Error(
      `Not created: ${file.name} can't be read. It may have changed or moved. Choose it again.`,
    );
  }
}

export function newKeyPanel(prefix, onCreated) {
  const draft = keepDraft("new key", makeFields, isUnsaved);
  const { keyInput, editor, fields } = draft;
  // This has no effect on a name that the user has typed.
  keyInput.defaultValue = decodeText(prefix) ?? "";

  async function create({ key, value, file, ttl, type }, hasTypedMore) {
    const item = { mod_revision: 0, content_type: type.trim(), ttl };
    const bytes = encodeUtf8(trimInteger(value));
    if (!file.name && !(await confirmIfUnexpected(key, item, bytes))) return;
    try {
      await saveKey(encodeUtf8(key), item, file.name ? await readFile(file) : toUint8Array(bytes));
    } catch (error) {
      if (error.code !== "condition_failed") throw error;
      throw new Error(
        `Not created: ${key} already exists. Choose another name, or open that key and edit it.`,
      );
    }
    // The fields may have moved to another form, if the user has left and come back.
    if (hasTypedMore() || keyInput.value !== key || editor.value !== value)
      return `Created ${key}. What you have typed since isn't saved.`;
    Object.assign(draft, makeFields());
    if (!keyInput.isConnected) return `Created ${key}.`;
    onCreated(encodeUtf8(key));
  }
  return card("New key", form("Create", fields, create));
}
