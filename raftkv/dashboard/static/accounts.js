// The view of users, roles and tokens, for administrators. Changes that take access away need confirmation.

import { read, request, staleness } from "./api.js";
import { bytesOf, readable } from "./bytes.js";
import {
  button,
  card,
  confirmed,
  field,
  fill,
  form,
  h,
  notice,
  options,
  quiet,
  report,
  row,
  table,
  update,
} from "./dom.js";
import { cluster } from "./model.js";

// Each table shows at most this many rows.
const SHOWN = 200;
const ACTIONS = ["read", "write", "watch"];
const LIMITS = { requests_per_s: "Requests per second", connections: "Connections", watches: "Watches" };
const SCOPES = {
  prefix: "keys with a prefix",
  key: "one key",
  start: "a range of keys",
  admin: "everything, as admin",
};

const input = (label, name, more) => field(label, h("input", { name, ...more }));
const box = (label, name, isChecked) =>
  h("label", { class: "check" }, h("input", { type: "checkbox", name, checked: isChecked && "" }), label);
const group = (legend, ...content) => h("fieldset", { class: "wide" }, h("legend", {}, legend), content);
const action = (text, what, onclick) => button(text, onclick, { "aria-label": `${text} ${what}` });
const pathOf = (kind, name) => `/v1/${kind}/${encodeURIComponent(name)}`;
const time = (seconds) => new Date(seconds * 1000).toLocaleString();
const ownRisk = (isOwn) => isOwn && " This may take away your own access.";

/** Reads a user or role, or null if there is none. It is never stale, because a change is based on it. */
async function current(kind, name) {
  try {
    return await (await request(pathOf(kind, name))).json();
  } catch (error) {
    if (error.code === "not_found") return null;
    throw error;
  }
}

export function accountsView(place) {
  if (!cluster.user.is_admin)
    return fill(
      place,
      card("Access", quiet(`This needs the permission admin, which ${cluster.user.name} doesn't have.`)),
    );

  const [state, filter] = [h("div", { role: "alert" }), h("input", { type: "search", oninput: draw })];
  const known = { users: [], roles: [], tokens: [] };
  const panels = [usersPanel, rolesPanel, tokensPanel].map((panel) => panel(known, change));
  let refreshes = 0;

  function draw() {
    for (const panel of panels) panel.draw((name) => name.includes(filter.value));
  }

  async function refresh() {
    const number = ++refreshes;
    try {
      const lists = await Promise.all(["users", "roles", "tokens"].map((kind) => read(`/v1/${kind}`)));
      // A later refresh may have finished first.
      if (number < refreshes) return;
      Object.assign(known, ...lists);
      fill(state, staleness(lists[0]));
      draw();
    } catch (error) {
      fill(state, notice("bad", error.message));
    }
  }

  /** Sends a change. Resolves to `describe`'s text about it, and names the groups that don't know it yet. */
  async function change(method, path, json, describe) {
    const response = await request(path, {}, { method, json }).finally(refresh);
    const result = await response.json();
    const groups = result.unconfirmed_groups?.join(", ");
    return [describe(result), groups && ` These groups may not have applied it yet: ${groups}.`];
  }

  fill(
    place,
    !cluster.user.name &&
      notice("warn", "This cluster doesn't require credentials, so everyone may do everything."),
    row(field("Filter by name", filter), button("Refresh", refresh)),
    state,
    panels.map((panel) => panel.card),
  );
  refresh();
}

/** Builds a card with a table, the result of its buttons, and a form. */
function parts(title, editor) {
  const [list, result] = [h("div"), h("div", { role: "status" })];
  return {
    card: card(title, list, result, editor),
    show: (heads, items, cellsOf) =>
      update(
        list,
        items.length ? table(title, heads, items.slice(0, SHOWN).map(cellsOf)) : quiet("There are none."),
        items.length > SHOWN && quiet("There are more than these. Filter them by name."),
      ),
    ask: (question, consequences, work) =>
      report(result, async () => (await confirmed(question, consequences)) && work()),
  };
}

function usersPanel(known, change) {
  const [editor, roles] = [h("div"), h("div", { class: "row" })];
  const { card, show, ask } = parts("Users", editor);
  let edited = null;

  function drawRoles(chosen) {
    const names = [...new Set([...known.roles.map((role) => role.name), ...chosen])];
    const boxes = names.map((name) => box(name, `role ${name}`, chosen.includes(name)));
    fill(roles, boxes.length ? boxes : quiet("Create a role below."));
  }
  const chosenRoles = () => [...roles.querySelectorAll(":checked")].map(({ name }) => name.split(" ")[1]);

  async function save({ name = edited.name, password, removes, ...values }) {
    const now = await current("users", name);
    if (now && !edited) throw new Error(`Not saved: there is a user ${name} already.`);
    if (JSON.stringify(now) !== JSON.stringify(edited))
      throw new Error(`Not saved: someone else has changed ${name} meanwhile. Refresh, and edit it again.`);
    const limits = Object.fromEntries(Object.keys(LIMITS).map((each) => [each, Number(values[each])]));
    const json = { roles: chosenRoles(), password: removes ? null : password || undefined, limits };
    if (name === cluster.user.name && !(await confirmed(`Change ${name}?`, ownRisk(true)))) return;
    const message = await change("PUT", pathOf("users", name), json, () => `Saved the user ${name}.`);
    edit(null);
    report(editor.querySelector("[role=status]"), () => message);
  }

  function edit(user) {
    edited = user;
    drawRoles(user?.roles ?? []);
    const fields = [
      !user && input("User name", "name", { required: "", autocomplete: "off" }),
      input(user ? "New password (optional)" : "Password (optional)", "password", {
        type: "password",
        autocomplete: "new-password",
      }),
      user?.has_password && box("Remove the password", "removes"),
      group("Roles", roles),
      group(
        "Limits for each node (0: none)",
        row(
          Object.entries(LIMITS).map(([name, label]) =>
            input(label, name, { type: "number", min: 0, value: user?.limits[name] ?? 0 }),
          ),
        ),
      ),
    ];
    fill(
      editor,
      h("h3", {}, user ? `Edit ${user.name}` : "New user"),
      form(user ? "Save user" : "Create user", fields, save, user && button("Cancel", () => edit(null))),
    );
    if (user) editor.querySelector("input").focus();
  }

  const remove = ({ name }) =>
    ask(
      `Delete the user ${name}?`,
      ["Its password and its tokens stop working.", ownRisk(name === cluster.user.name)],
      () => change("DELETE", pathOf("users", name), undefined, () => `Deleted the user ${name}.`),
    );

  function draw(matches) {
    drawRoles(chosenRoles());
    show(
      ["Name", "Roles", "Password", "Actions"],
      known.users.filter(({ name }) => matches(name)),
      (user) => [
        user.name,
        user.roles.join(", "),
        user.has_password ? "yes" : "no",
        [
          action("Edit", `user ${user.name}`, () => edit(user)),
          action("Delete", `user ${user.name}`, () => remove(user)),
        ],
      ],
    );
  }
  edit(null);
  return { card, draw };
}

function described(permission) {
  const [key, prefix, start, end] = ["key", "prefix", "start", "end"].map((name) =>
    bytesOf(permission, name),
  );
  const actions = permission.actions.join(", ");
  if (key !== null) return `${actions} on the key ${readable(key)}`;
  if (prefix !== null) return `${actions} on ${prefix ? `the prefix ${readable(prefix)}` : "all keys"}`;
  if (start === null) return actions;
  return `${actions} from ${readable(start) || "the first key"} to ${end ? `before ${readable(end)}` : "the last"}`;
}

function rolesPanel(known, change) {
  const names = h("datalist", { id: "role-names" });
  const scope = h(
    "select",
    { name: "scope", onchange: adapt },
    Object.entries(SCOPES).map(([value, text]) => h("option", { value }, text)),
  );
  const [keys, end] = [input("Keys", "keys"), input("End, exclusive (optional)", "end")];
  const actions = group("Allow", row(ACTIONS.map((name) => box(name, name, name === "read"))));
  const role = input("Role name", "name", { required: "", list: "role-names", autocomplete: "off" });
  const { card, show, ask } = parts("Roles", [
    h("h3", {}, "Grant a permission to a new or existing role"),
    form("Grant", [role, names, field("Applies to", scope), keys, end, actions], grant),
  ]);
  const isOwn = (name) =>
    known.users.some((user) => user.name === cluster.user.name && user.roles.includes(name));

  function adapt() {
    keys.hidden = actions.hidden = scope.value === "admin";
    end.hidden = scope.value !== "start";
    keys.firstChild.textContent = { prefix: "Prefix (empty: all keys)", key: "Key" }[scope.value] ?? "Start";
  }

  async function grant({ name, scope, keys, end, ...chosen }) {
    const permission =
      scope === "admin"
        ? { actions: ["admin"] }
        : {
            actions: ACTIONS.filter((each) => chosen[each]),
            [scope]: keys,
            end: (scope === "start" && end) || undefined,
          };
    if (!permission.actions.length) throw new Error("Choose at least one action to allow.");
    const permissions = [...((await current("roles", name))?.permissions ?? []), permission];
    return change("PUT", pathOf("roles", name), { permissions }, () => `Saved the role ${name}.`);
  }

  const revoke = (name, permission) =>
    ask(
      `Revoke a permission of ${name}?`,
      [`The role loses: ${described(permission)}.`, ownRisk(isOwn(name))],
      async () => {
        const now = await current("roles", name);
        if (!now) throw new Error(`The role ${name} was deleted meanwhile.`);
        const permissions = now.permissions.filter(
          (each) => JSON.stringify(each) !== JSON.stringify(permission),
        );
        return change("PUT", pathOf("roles", name), { permissions }, () => "Revoked the permission.");
      },
    );
  const remove = (name) =>
    ask(`Delete the role ${name}?`, ["Its users lose its permissions.", ownRisk(isOwn(name))], () =>
      change("DELETE", pathOf("roles", name), undefined, () => `Deleted the role ${name}.`),
    );

  function draw(matches) {
    update(names, options(known.roles.map((each) => each.name)));
    show(
      ["Name", "Permissions", "Actions"],
      known.roles.filter(({ name }) => matches(name)),
      ({ name, permissions }) => [
        name,
        permissions.map((each) =>
          h(
            "div",
            {},
            action("Revoke", `${described(each)} from ${name}`, () => revoke(name, each)),
            described(each),
          ),
        ),
        action("Delete", `role ${name}`, () => remove(name)),
      ],
    );
  }
  adapt();
  return { card, draw };
}

function tokensPanel(known, change) {
  const names = h("datalist", { id: "user-names" });
  const fields = [
    input("For user", "user", { required: "", list: "user-names", autocomplete: "off" }),
    names,
    input("Description", "description"),
    input("Valid for (empty: always)", "ttl", { placeholder: "24h" }),
  ];
  const create = ({ user, description, ttl }) =>
    change("POST", "/v1/tokens", { user, description, ttl: ttl || undefined }, ({ token }) => [
      "Copy the token now. It won't be shown again: ",
      h("code", {}, token),
    ]);
  const { card, show, ask } = parts("Tokens", [
    h("h3", {}, "New token"),
    form("Create token", fields, create),
  ]);
  const remove = ({ id, user }) =>
    ask(
      `Delete the token ${id}?`,
      ["Programs that use it lose their access.", ownRisk(user === cluster.user.name)],
      () => change("DELETE", pathOf("tokens", id), undefined, () => `Deleted the token ${id}.`),
    );

  function draw(matches) {
    update(names, options(known.users.map((each) => each.name)));
    show(
      ["Id", "Description", "Created", "Expires", "Actions"],
      known.tokens.filter(({ id }) => matches(id)),
      (token) => [
        token.id,
        token.description,
        time(token.created_s),
        token.expires_s ? time(token.expires_s) : "never",
        action("Delete", `token ${token.id}`, () => remove(token)),
      ],
    );
  }
  return { card, draw };
}
