// The tab's sign-in, and how Sign out reaches the other pages in the tab's history.
//
// Each node is another origin, with its own `sessionStorage`. So Sign out leaves its time where other origins
// can see it: in a cookie, which a domain's hosts and ports share, and in the window's name, which Chromium
// keeps between sites. A page that finds a newer time than when it was left signs out, too. The pages that are
// open in other tabs weren't left, so they stay signed in.
//
// A "visit" lasts until a sign-out. History entries name theirs, because their URLs hold keys and searches.

const SIGN_OUT_MARK = /raftkv-signed-out=(\d{1,15})/g;

export const session = { authorization: null, visit: null, cluster: null };

const findLatestSignOut = () =>
  Math.max(0, ...[...`${document.cookie} ${window.name}`.matchAll(SIGN_OUT_MARK)].map(([, time]) => time));
const noteLatestSignOut = () => sessionStorage.setItem("seenSignOut", findLatestSignOut());

/** Store the credentials until the tab is closed, or clear them if `authorization` is null. */
export function storeCredentials(authorization) {
  session.authorization = authorization;
  if (!authorization) return sessionStorage.removeItem("authorization");
  sessionStorage.setItem("authorization", authorization);
  noteLatestSignOut();
}

export function signOut() {
  const mark = `raftkv-signed-out=${Math.max(Date.now(), findLatestSignOut() + 1)}`;
  window.name = mark;
  // The browser ignores the domains that are too wide, such as "com".
  for (const labels = location.hostname.split("."); labels.length; labels.shift())
    document.cookie = `${mark}; Domain=${labels.join(".")}; Path=/; SameSite=Strict`;
  endVisit();
  loadSession();
}

/**
 * Return a checkpoint for work that begins now. After a sign-out, awaiting it never finishes.
 *
 * So the work just ends there: it neither changes the next user's page, nor goes on with their credentials.
 */
export function makeCheckpoint() {
  const { visit } = session;
  return () => visit === session.visit || new Promise(() => {});
}

function endVisit() {
  storeCredentials(null);
  noteLatestSignOut();
  sessionStorage.setItem("visit", Number(sessionStorage.getItem("visit")) + 1);
}

/** Catch up with what has happened in this tab while the page wasn't shown. */
export function loadSession() {
  if (findLatestSignOut() > (sessionStorage.getItem("seenSignOut") ?? Infinity)) endVisit();
  storeCredentials(sessionStorage.getItem("authorization"));
  session.visit = sessionStorage.getItem("visit");
  claimHistoryEntry();
}

/** Make the current history entry part of this visit. Of an earlier visit's URL, keep only the view's name. */
function claimHistoryEntry() {
  const isFromEarlierVisit = history.state && history.state.visit !== session.visit;
  const fragment = isFromEarlierVisit ? location.hash.split("?")[0] : location.hash;
  history.replaceState({ visit: session.visit }, "", location.pathname + location.search + fragment);
}

loadSession();
addEventListener("popstate", claimHistoryEntry);
addEventListener("pagehide", () => sessionStorage.getItem("seenSignOut") && noteLatestSignOut());
