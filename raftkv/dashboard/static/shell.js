// The application shell around every view: routing, navigation, the health banner, sign-in and the theme.

import { actionTray, forgetActions, form, hasUnfinishedSteps } from "./actions.js";
import { request } from "./api.js";
import { encodeUtf8, percentDecode } from "./bytes.js";
import {
  button,
  card,
  closeDialogs,
  confirmDialog,
  field,
  h,
  ignoreDoubleClicks,
  mutedText,
  notice,
  patchChildren,
  pollWhileVisible,
  reviseQuorumErrors,
  setChildren,
} from "./dom.js";
import { dropAllDrafts, dropOwnDrafts } from "./drafts.js";
import { healthBanner } from "./health.js";
import { cluster, reconnect, subscribe } from "./model.js";
import { loadSession, session, signOut, storeCredentials } from "./session.js";

const $ = (selector) => document.querySelector(selector);
const root = document.documentElement;
const BADGE_REFRESH_MS = 5000;
// How long the nodes' reports may still show a quorum that is lost.
const QUORUM_DOUBT_MS = 3000;

// The fragment for which the current view was shown, and the one with which that view has replaced it.
let fragments = { shown: "", replacement: null };

/** Change the query in the URL, without showing the view anew. */
export function replaceQuery(query) {
  if (location.hash !== fragments.replacement) fragments.shown = location.hash;
  history.replaceState(history.state, "", `${location.hash.split("?")[0]}?${query}`);
  fragments.replacement = location.hash;
}

/**
 * Start the application. The URL fragment, #name?query, selects a view; the first view is the default.
 *
 * `views` maps each name to an object with:
 * - `title`: the tab's label.
 * - `show(container, signal, query)`: renders the view. `signal` aborts when the user leaves the view.
 * - `isIndependent`: true if the view works even when no node responds.
 * - `isSimulated`: true if the view shows a simulation instead of the running cluster.
 * - `loadBadge()` (optional): resolves to an element for the view's tab, or to null.
 */
export function startApp(views) {
  let [currentViewKey, viewController, needsReload] = [null, null, false];
  let lastUserName = null;
  let badges = { user: null, elements: {}, polling: null };

  /** Restart badge polling if the user has changed, because badges depend on permissions. */
  function pollBadges() {
    const user = !cluster.denied && cluster.user ? JSON.stringify(cluster.user) : null;
    if (user === badges.user) return;
    badges.polling?.abort();
    const elements = {};
    badges = { user, elements, polling: new AbortController() };
    if (!user) return;
    for (const [name, { loadBadge }] of Object.entries(views)) {
      if (!loadBadge) continue;
      pollWhileVisible(BADGE_REFRESH_MS, badges.polling.signal, async () => {
        // Ignore errors, because the view reports them. The next `draw` shows the badge.
        elements[name] = await loadBadge().catch(() => null);
      });
    }
  }

  function draw() {
    const fragment = location.hash === fragments.replacement ? fragments.shown : location.hash;
    const [requestedName, query = ""] = fragment.slice(1).split("?");
    const name = Object.hasOwn(views, requestedName) ? requestedName : Object.keys(views)[0];
    const [view, { denied, user }] = [views[name], cluster];
    pollBadges();
    // After a token has expired, the results wait for their user.
    actionTray.hidden = Boolean(denied) || !(user || view.isIndependent);
    if (user && user.name !== (lastUserName ??= user.name)) forgetActions();
    if (user) lastUserName = user.name;
    const links = Object.entries(views).map(([viewName, { title }]) =>
      h(
        "a",
        { href: `#${viewName}`, "aria-current": viewName === name && "page" },
        title,
        badges.elements[viewName] && [" ", badges.elements[viewName].cloneNode(true)],
      ),
    );
    patchChildren($("nav"), !denied && links);
    patchChildren(
      $("#account"),
      button("Theme", switchTheme),
      !denied && user?.name && [h("span", {}, user.name), session.authorization && button("Sign out", leave)],
    );
    const reloadNotice =
      needsReload &&
      notice(
        "",
        "A member has an address that is new to this page. Reload it, so that it can fail over to that member.",
      );
    patchChildren($("#health"), !denied && !view.isSimulated && [healthBanner(), reloadNotice]);
    if (cluster.spareVoters >= 0 && !cluster.silentGroups.length)
      reviseQuorumErrors(cluster.lastResponseAt - QUORUM_DOUBT_MS);

    const viewKey = denied ? "sign in" : JSON.stringify([name, query, view.isIndependent || user]);
    if (viewKey === currentViewKey) return;
    viewController?.abort();
    closeDialogs();
    [currentViewKey, viewController] = [viewKey, new AbortController()];
    document.title = `${denied ? "Sign in" : view.title} · raftkv`;
    setChildren($("#view"), denied && signInForms(denied));
    const parameters = Object.fromEntries(query.split("&").map((pair) => pair.split("=").map(percentDecode)));
    if (!denied && (user || view.isIndependent)) view.show($("#view"), viewController.signal, parameters);
  }

  async function leave() {
    const consequences = "An action is still in progress. Signing out stops it halfway.";
    if (hasUnfinishedSteps() && !(await confirmDialog("Sign out now?", consequences))) return;
    forgetActions();
    dropOwnDrafts();
    signOut();
    reconnect();
    draw();
  }

  /** A page that returns from the back/forward cache still has the credentials and data that it was left with. */
  function resume() {
    const { visit, authorization } = session;
    loadSession();
    if (visit === session.visit && authorization === session.authorization) return;
    if (visit !== session.visit) {
      dropAllDrafts();
      forgetActions();
    }
    reconnect();
    draw();
  }

  root.dataset.theme = localStorage.getItem("theme") ?? "";
  $("#view").before(actionTray);
  ignoreDoubleClicks();
  addEventListener(
    "securitypolicyviolation",
    ({ effectiveDirective }) => (needsReload ||= effectiveDirective === "connect-src"),
  );
  addEventListener("hashchange", () => {
    // A link may lead back to the fragment that the view has replaced.
    if (fragments.replacement) currentViewKey = null;
    fragments = { shown: "", replacement: null };
    draw();
    $("#view").focus({ preventScroll: true });
  });
  addEventListener("pageshow", ({ persisted }) => persisted && resume());
  subscribe(undefined, draw);
}

function switchTheme() {
  const isDark = root.dataset.theme
    ? root.dataset.theme === "dark"
    : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.setItem("theme", (root.dataset.theme = isDark ? "light" : "dark"));
}

function signInForms(denied) {
  async function trySignIn(Authorization) {
    await request("/v1/overview", {}, { headers: { Authorization } });
    storeCredentials(Authorization);
    reconnect();
  }
  const input = (label, name, type, autocomplete) =>
    field(label, h("input", { name, type, autocomplete, required: "" }), { class: "wide" });
  const passwordFields = [
    input("User", "user", "text", "username"),
    input("Password", "password", "password", "current-password"),
  ];
  const reason = session.authorization
    ? notice("warn", denied.message)
    : mutedText("This cluster requires credentials.");
  storeCredentials(null);
  const forms = [
    form("Sign in", passwordFields, ({ user, password }) =>
      trySignIn(`Basic ${btoa(encodeUtf8(`${user}:${password}`))}`),
    ),
    h("h3", {}, "Or use an access token"),
    form("Use token", input("Token", "token", "password", "off"), ({ token }) =>
      trySignIn(`Bearer ${encodeUtf8(token.trim())}`),
    ),
  ];
  return h("div", { class: "narrow" }, card("Sign in", reason, forms));
}
