// The Access view, for administrators: users, roles and tokens. Deleting or revoking requires confirmation.

import { form, runAndReport, showResult } from "./actions.js";
import { read, requestJson, staleNotice } from "./api.js";
import { displayBytes, getBytesField } from "./bytes.js";
import {
  button,
  card,
  checkbox,
  confirmDialog,
  field,
  h,
  mutedText,
  notice,
  patchChildren,
  pollWhileVisible,
  row,
  selectOptions,
  setChildren,
  table,
} from "./dom.js";
import { keepDraft } from "./drafts.js";
import { makeFilter, reloadFailure } from "./live.js";
import { cluster } from "./model.js";
import { formatTime } from "./times.js";

// Maximum number of rows per table.
const MAX_ROWS = 200;
const KINDS = ["users", "roles", "tokens"];
const ACTIONS = ["read", "write", "watch"];
const LIMITS = { requests_per_s: "Requests per second", connections: "Connections", watches: "Watches" };
const SCOPES = {
  prefix: "keys with a prefix",
  key: "one key",
  start: "a range of keys",
  admin: "everything, as admin",
};

const input = (label, name, attributes) => field(label, h("input", { name, ...attributes }));
const fieldset = (legend, ...content) => h("fieldset", { class: "wide" }, h("legend", {}, legend), content);
const actionButton = (text, subject, onclick) =>
  button(text, onclick, { "aria-label": `${text} ${subject}`, "data-subject": subject });
const resourcePath = (kind, name) => `/v1/${kind}/${encodeURIComponent(name)}`;
const lockoutWarning = (affectsCurrentUser) => affectsCurrentUser && " This may revoke your own access.";

/** Fetch a user or role, or null if it is missing. Never read stale data, because updates build on it. */
async function fetchLatest(kind, name) {
  try {
    return await requestJson(resourcePath(kind, name));
  } catch (error) {
    if (error.code === "not_found") return null;
    throw error;
  }
}

export function accountsView(container, signal) {
  if (!cluster.user.is_admin)
    return setChildren(
      container,
      card("Access", mutedText(`This needs the permission admin, which ${cluster.user.name} doesn't have.`)),
    );
  keepDraft("access", makeView)(container, signal);
}

/** Build the lists and forms. Return a function that shows them in `container` until `signal` aborts. */
function makeView() {
  const [statusBox, filter] = [h("div", { role: "alert" }), h("input", { type: "search", oninput: draw })];
  const accounts = { users: [], roles: [], tokens: [] };
  const panels = [usersPanel, rolesPanel, tokensPanel].map((panel) => panel(accounts, sendChange));
  let latestRefreshId = 0;
  let hasLoaded = false;

  function draw() {
    for (const panel of panels) panel.draw(makeFilter(filter.value));
  }

  async function refresh() {
    const refreshId = ++latestRefreshId;
    try {
      const lists = await Promise.all(KINDS.map((kind) => read(`/v1/${kind}`)));
      // A later refresh may have finished first.
      if (refreshId < latestRefreshId) return;
      for (const [index, kind] of KINDS.entries()) accounts[kind] = lists[index][kind];
      patchChildren(statusBox, staleNotice(lists.find((list) => list.stale) ?? {}));
      hasLoaded = true;
      draw();
    } catch (error) {
      patchChildren(statusBox, reloadFailure(error, hasLoaded));
    }
  }

  /** Send a change. Resolve to the message from `describe`, plus any groups that haven't confirmed it. */
  async function sendChange(method, path, json, describe) {
    const result = await requestJson(path, {}, { method, json }).finally(refresh);
    const groups = result.unconfirmed_groups?.join(", ");
    return [describe(result), groups && ` These groups may not have applied it yet: ${groups}.`];
  }

  return (container, signal) => {
    setChildren(statusBox);
    // Only the forms' fields are kept. In particular, a new token is shown just once.
    for (const { card } of panels)
      for (const result of card.querySelectorAll("[role=status]")) setChildren(result);
    setChildren(
      container,
      !cluster.user.name &&
        notice("warn", "This cluster doesn't require credentials, so everyone has full access."),
      row(field("Filter", filter), button("Refresh", refresh)),
      statusBox,
      panels.map((panel) => panel.card),
    );
    const idAtOpening = latestRefreshId;
    // Load the lists, and keep their mark true during and after an outage.
    pollWhileVisible(1000, signal, async () => {
      if (latestRefreshId === idAtOpening || statusBox.hasChildNodes() || cluster.spareVoters < 0)
        await refresh();
    });
  };
}

/** Build a card with a table, a status area for the table's buttons, and the form `editor`. */
function editableListCard(title, editor) {
  const [list, result] = [h("div"), h("div", { role: "status" })];
  return {
    card: card(title, list, result, editor),
    renderTable(headings, allItems, isShown, renderCells) {
      const items = allItems.filter(isShown);
      patchChildren(
        list,
        items.length
          ? table(title, headings, items.slice(0, MAX_ROWS).map(renderCells))
          : mutedText(allItems.length ? "None match the filter." : "There are none."),
        items.length > MAX_ROWS && mutedText("There are more than these. Use the filter to find them."),
      );
    },
    confirmAndRun: (question, consequences, action) =>
      runAndReport(result, async () => (await confirmDialog(question, consequences)) && action()),
  };
}

function usersPanel(accounts, sendChange) {
  const [editor, roles] = [h("div"), h("div", { class: "row" })];
  const { card, renderTable, confirmAndRun } = editableListCard("Users", editor);
  let editedUser = null;

  function drawRoles(selected) {
    const names = [...new Set([...accounts.roles.map((role) => role.name), ...selected])];
    const boxes = names.map((name) => checkbox(name, "role", selected.includes(name), name));
    patchChildren(roles, boxes.length ? boxes : mutedText("Create a role below."));
  }
  const selectedRoles = () => [...roles.querySelectorAll(":checked")].map(({ value }) => value);

  async function save({ name = editedUser.name, password, removes, ...values }, hasTypedMore) {
    const [baseUser, savedForm, chosenRoles] = [editedUser, editor.lastChild, selectedRoles()];
    const latest = await fetchLatest("users", name);
    if (latest && !baseUser) throw new Error(`Not saved: the user ${name} already exists.`);
    if (JSON.stringify(latest) !== JSON.stringify(baseUser))
      throw new Error(`Not saved: someone else has changed ${name} meanwhile. Refresh, and edit it again.`);
    const limits = Object.fromEntries(Object.keys(LIMITS).map((limit) => [limit, Number(values[limit])]));
    const json = { roles: chosenRoles, password: removes ? null : password || undefined, limits };
    if (name === cluster.user.name && !(await confirmDialog(`Change ${name}?`, lockoutWarning(true)))) return;
    const message = await sendChange(
      "PUT",
      resourcePath("users", name),
      json,
      () => `Saved the user ${name}.`,
    );
    const savedUser = baseUser && hasTypedMore() && (await fetchLatest("users", name));
    // The user may have opened another form meanwhile.
    if (editor.contains(savedForm)) {
      if (hasTypedMore()) {
        editedUser = savedUser || baseUser;
        return [message, " What you have typed since isn't saved yet."];
      }
      edit(null);
    }
    showResult(editor.querySelector("[role=status]"), notice("good", message));
  }

  function edit(user) {
    editedUser = user;
    setChildren(roles);
    drawRoles(user?.roles ?? []);
    const fields = [
      !user && input("User name", "name", { required: "", autocomplete: "off" }),
      input(user ? "New password (optional)" : "Password (optional)", "password", {
        type: "password",
        autocomplete: "new-password",
      }),
      user?.has_password && checkbox("Remove the password", "removes"),
      fieldset("Roles", roles),
      fieldset(
        "Per-node limits (0: none)",
        row(
          Object.entries(LIMITS).map(([name, label]) =>
            input(label, name, { type: "number", min: 0, value: user?.limits[name] ?? 0 }),
          ),
        ),
      ),
    ];
    setChildren(
      editor,
      h("h3", {}, user ? `Edit ${user.name}` : "New user"),
      form(user ? "Save user" : "Create user", fields, save, user && button("Cancel", () => edit(null))),
    );
    if (user) editor.querySelector("input").focus();
  }

  const remove = ({ name }) =>
    confirmAndRun(
      `Delete the user ${name}?`,
      ["Its password and its tokens stop working.", lockoutWarning(name === cluster.user.name)],
      () => sendChange("DELETE", resourcePath("users", name), undefined, () => `Deleted the user ${name}.`),
    );

  function draw(matches) {
    drawRoles(selectedRoles());
    renderTable(
      ["Name", "Roles", "Password", "Actions"],
      accounts.users,
      (user) => matches(user.name, user.roles),
      (user) => [
        user.name,
        user.roles.map((role) => h("div", {}, role)),
        user.has_password ? "yes" : "no",
        [
          actionButton("Edit", `user ${user.name}`, () => edit(user)),
          actionButton("Delete", `user ${user.name}`, () => remove(user)),
        ],
      ],
    );
  }
  edit(null);
  return { card, draw };
}

function describePermission(permission) {
  const [key, prefix, start, end] = ["key", "prefix", "start", "end"].map((name) =>
    getBytesField(permission, name),
  );
  const actions = permission.actions.join(", ");
  if (key !== null) return `${actions} on the key ${displayBytes(key)}`;
  if (prefix !== null) return `${actions} on ${prefix ? `the prefix ${displayBytes(prefix)}` : "all keys"}`;
  if (start === null) return actions;
  return `${actions} from ${displayBytes(start) || "the first key"} to ${end ? `before ${displayBytes(end)}` : "the last"}`;
}

function rolesPanel(accounts, sendChange) {
  const names = h("datalist", { id: "role-names" });
  const scope = h(
    "select",
    { name: "scope", onchange: updateScopeFields },
    Object.entries(SCOPES).map(([value, text]) => h("option", { value }, text)),
  );
  const [keys, end] = [input("Keys", "keys"), input("End, exclusive (optional)", "end")];
  const actions = fieldset("Allow", row(ACTIONS.map((name) => checkbox(name, name, name === "read"))));
  const roleField = input("Role name", "name", { required: "", list: "role-names", autocomplete: "off" });
  const { card, renderTable, confirmAndRun } = editableListCard("Roles", [
    h("h3", {}, "Grant a permission to a new or existing role"),
    form("Grant", [roleField, names, field("Applies to", scope), keys, end, actions], grant),
  ]);
  const currentUserHasRole = (name) =>
    accounts.users.some((user) => user.name === cluster.user.name && user.roles.includes(name));

  function updateScopeFields() {
    keys.hidden = actions.hidden = scope.value === "admin";
    end.hidden = scope.value !== "start";
    keys.firstChild.textContent = { prefix: "Prefix (empty: all keys)", key: "Key" }[scope.value] ?? "Start";
  }

  async function grant({ name, scope, keys, end, ...selected }) {
    if (scope === "prefix" && keys.endsWith("*")) {
      const prefix = keys.replace(/\*+$/, "");
      const advice = prefix
        ? `Enter ${prefix} for all keys that begin with it.`
        : "Leave it empty for all keys.";
      throw new Error(`Not granted: in a prefix, * would match only a star. ${advice}`);
    }
    const permission =
      scope === "admin"
        ? { actions: ["admin"] }
        : {
            actions: ACTIONS.filter((action) => selected[action]),
            [scope]: keys,
            end: (scope === "start" && end) || undefined,
          };
    if (!permission.actions.length) throw new Error("Choose at least one action to allow.");
    const permissions = [...((await fetchLatest("roles", name))?.permissions ?? []), permission];
    return sendChange("PUT", resourcePath("roles", name), { permissions }, () => `Saved the role ${name}.`);
  }

  const revoke = (name, permission) =>
    confirmAndRun(
      `Revoke a permission of ${name}?`,
      [`The role loses: ${describePermission(permission)}.`, lockoutWarning(currentUserHasRole(name))],
      async () => {
        const latest = await fetchLatest("roles", name);
        if (!latest) throw new Error(`The role ${name} was deleted meanwhile.`);
        const permissions = latest.permissions.filter(
          (other) => JSON.stringify(other) !== JSON.stringify(permission),
        );
        return sendChange(
          "PUT",
          resourcePath("roles", name),
          { permissions },
          () => "Revoked the permission.",
        );
      },
    );
  const remove = (name) =>
    confirmAndRun(
      `Delete the role ${name}?`,
      ["Its users lose its permissions.", lockoutWarning(currentUserHasRole(name))],
      () => sendChange("DELETE", resourcePath("roles", name), undefined, () => `Deleted the role ${name}.`),
    );

  function draw(matches) {
    patchChildren(names, selectOptions(accounts.roles.map((role) => role.name)));
    renderTable(
      ["Name", "Permissions", "Actions"],
      accounts.roles,
      (role) => matches(role.name, role.permissions.map(describePermission)),
      ({ name, permissions }) => [
        name,
        permissions.map((permission) =>
          h(
            "div",
            {},
            actionButton("Revoke", `${describePermission(permission)} from ${name}`, () =>
              revoke(name, permission),
            ),
            describePermission(permission),
          ),
        ),
        actionButton("Delete", `role ${name}`, () => remove(name)),
      ],
    );
  }
  updateScopeFields();
  return { card, draw };
}

const describeToken = ({ id, description, created_s, expires_s }) => [
  id,
  description,
  formatTime(created_s * 1000),
  expires_s ? formatTime(expires_s * 1000) : "never",
];

function tokensPanel(accounts, sendChange) {
  const names = h("datalist", { id: "user-names" });
  const fields = [
    input("For user", "user", { required: "", list: "user-names", autocomplete: "off" }),
    names,
    input("Description", "description"),
    input("Valid for (empty: no expiry)", "ttl", { placeholder: "24h" }),
  ];
  const editor = form("Create token", fields, create);
  const { card, renderTable, confirmAndRun } = editableListCard("Tokens", [h("h3", {}, "New token"), editor]);

  async function create({ user, description, ttl }, hasTypedMore) {
    const json = { user, description, ttl: ttl || undefined };
    const message = await sendChange("POST", "/v1/tokens", json, ({ token }) => [
      "Copy the token now. It won't be shown again: ",
      h("code", {}, token),
    ]);
    // Otherwise a second Enter would create another token, and hide this one.
    if (!hasTypedMore()) editor.reset();
    return message;
  }
  const remove = ({ id, user }) =>
    confirmAndRun(
      `Delete the token ${id}?`,
      ["Programs that use it lose their access.", lockoutWarning(user === cluster.user.name)],
      () => sendChange("DELETE", resourcePath("tokens", id), undefined, () => `Deleted the token ${id}.`),
    );

  function draw(matches) {
    patchChildren(names, selectOptions(accounts.users.map((user) => user.name)));
    renderTable(
      ["Id", "Description", "Created", "Expires", "Actions"],
      accounts.tokens,
      (token) => matches(describeToken(token)),
      (token) => [...describeToken(token), actionButton("Delete", `token ${token.id}`, () => remove(token))],
    );
  }
  return { card, draw };
}
