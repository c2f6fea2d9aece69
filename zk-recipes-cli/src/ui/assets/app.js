// The page shell: polling, connection status, theme and keyboard shortcuts.
//
// A view exports `load(params)`, which fetches its data, and `render(data, page)`. The data may be
// missing or belong to an earlier URL. `page` has the URL's `params`, the console's `status`, and
// the `placeholder` for data that has not arrived.

import { adoptToken, get } from "./api.js";
import { h, patch } from "./dom.js";
import * as ensemble from "./ensemble.js";
import { moveFocus, moveFocusInList, updateFocus } from "./focus.js";
import { duration, sentence } from "./format.js";
import { Loader } from "./loader.js";
import * as recipes from "./recipes.js";
import { currentRoute, link } from "./route.js";
import * as tree from "./tree.js";
import { badge, empty, notice } from "./widgets.js";

const VIEWS = { recipes, tree, ensemble };
const POLL_INTERVAL_MS = 1000;
/** The wait for a reply after which data is stale. One more poll must fit into five seconds. */
const MAX_SILENCE_MS = 3500;
/** The age above which a view shows its age. A report on many recipes takes longer to refresh. */
const MAX_AGE_MS = 5000;
const AWAITING_UPDATE = "Connected again. This view is out of date until its next update.";
const STATES = {
  connected: ["Connected", "good"],
  "read-only": ["Read-only server", "warn"],
  connecting: ["Connecting", "warn"],
  unresponsive: ["Not responding", "bad"],
  disconnected: ["Disconnected", "bad"],
  "auth-failed": ["Authentication failed", "bad"],
};

const loaders = Object.fromEntries(
  Object.entries(VIEWS).map(([name, { load }]) => [name, new Loader(load, () => onLoad(name))]),
);
let status = null;
/** The error of the last status request, if it failed. */
let statusError = null;
/** When the last status request that found a problem with ZooKeeper was sent. */
let problemAt = -Infinity;
let shownView = null;
/** The selected item of a list that was last scrolled into view. */
let revealed = null;

function route() {
  const { view, params } = currentRoute();
  return { view: Object.hasOwn(VIEWS, view) ? view : "recipes", params };
}

function onLoad(view) {
  if (view === route().view) render();
}

function refresh() {
  adoptToken();
  const { view, params } = route();
  for (const [name, loader] of Object.entries(loaders)) {
    if (name !== view) loader.clear();
  }
  loaders[view].load(params);
  render();
}

async function poll() {
  // Rendering a large view must not lengthen the interval.
  const interval = new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
  // A hidden tab causes no load.
  if (!document.hidden) {
    const sentAt = performance.now();
    try {
      status = await get("status", {}, MAX_SILENCE_MS);
      statusError = null;
      if (connectionProblem()) problemAt = sentAt;
      const { view, params } = route();
      loaders[view].load(params);
      // Keeps the charts' history filled while another view is open.
      if (view !== "ensemble") loaders.ensemble.load({});
    } catch (error) {
      statusError = error;
    }
    render();
  }
  interval.then(poll);
}

function connectionProblem() {
  if (statusError?.status === 401) return "Not signed in. Open the link that zk ui printed.";
  if (statusError) return "Disconnected: zk ui is not responding. Check that it is still running.";
  if (!status || status.state === "connected" || status.state === "read-only") return null;
  if (status.state === "auth-failed") {
    return "The server rejected the credentials (AuthFailed). Restart zk ui with valid ones.";
  }
  if (status.state === "unresponsive") {
    return "ZooKeeper is not responding, so recipes and nodes may be out of date.";
  }
  const reason = status.last_disconnect ? ` (${status.last_disconnect})` : "";
  return `Not connected to ZooKeeper${reason}. Retrying; recipes and nodes may be out of date.`;
}

/** Returns whether the data of a loader was read before the last outage ended. */
function predatesOutage({ data, readAt }) {
  // The count also reveals an outage that this page did not see.
  return data !== null && (readAt < problemAt || data.reconnects < status?.reconnects);
}

function renderHeader(current) {
  const [state, tone] = STATES[statusError ? "disconnected" : (status?.state ?? "connecting")];
  const tab = (view) =>
    h("a", { href: link(view), "aria-current": view === current && "page" }, view);
  return [
    h("span.brand", {}, h("img", { src: "/icon.svg", alt: "" }), "ZooKeeper console"),
    h("nav", { "aria-label": "Views" }, Object.keys(VIEWS).map(tab)),
    h(
      "div.status",
      {},
      h("span.mono.muted", { title: status?.servers }, !statusError && status?.server),
      h(`span.badge.dot.${tone}`, { id: "connection" }, state),
      status?.demo && badge("Demo", "info"),
      status && (status.allow_writes ? badge("Writes allowed", "warn") : badge("Editing off")),
    ),
    h("button", { id: "theme", onclick: toggleTheme }, "Theme"),
  ];
}

function render() {
  const { view, params } = route();
  const { data, error, silenceMs } = loaders[view];
  const problem = connectionProblem();
  const isSilent = silenceMs > MAX_SILENCE_MS;
  const ageMs = silenceMs + (data?.age_ms ?? 0);
  // The ensemble view needs no session, so it stays current without a quorum.
  const isOutdated = view !== "ensemble" && (problem || predatesOutage(loaders[view]));
  patch(document.getElementById("header"), renderHeader(view));
  patch(
    document.getElementById("alerts"),
    problem ? notice("bad", problem) : error && notice("bad", sentence(error.message)),
    isSilent && notice("warn", `This view was last updated ${duration(ageMs)} ago.`),
    isOutdated && !problem && !error && !isSilent && notice("warn", AWAITING_UPDATE),
  );
  // A large view reaches this age before every refresh, so the label must not move the page.
  patch(
    document.getElementById("age"),
    !isSilent && ageMs > MAX_AGE_MS && badge(`Updated ${duration(ageMs)} ago`),
  );
  const main = document.getElementById("view");
  const isStale = statusError || error || isSilent || isOutdated;
  main.classList.toggle("stale", Boolean(isStale));
  const placeholder = problem ? empty("No data", "Waiting for a connection.") : empty("Loading…");
  patch(main, status ? VIEWS[view].render(data, { params, status, placeholder }) : placeholder);
  revealSelection();
  updateFocus();
}

/** Shows another view from its top. On a return, the browser restores the position instead. */
function onNavigate() {
  const { view } = route();
  if (view !== shownView && history.state === null) scrollTo(0, 0);
  shownView = view;
  history.replaceState("visited", "");
}

function revealSelection() {
  const selected = document.querySelector(".list [aria-current]");
  if (selected !== revealed) selected?.scrollIntoView({ block: "nearest" });
  revealed = selected;
}

function toggleTheme() {
  const theme = document.documentElement.dataset.theme === "dark" ? "light" : "dark";
  document.documentElement.dataset.theme = theme;
  localStorage.setItem("theme", theme);
}

const SHORTCUTS = {
  1: () => location.assign(link("recipes")),
  2: () => location.assign(link("tree")),
  3: () => location.assign(link("ensemble")),
  "/": () => document.getElementById("filter")?.focus(),
  j: () => moveFocus(1),
  k: () => moveFocus(-1),
  u: () => document.querySelector("[rel=up]")?.click(),
  t: toggleTheme,
};
const ARROWS = { ArrowDown: 1, ArrowUp: -1 };

addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (document.querySelector("dialog[open]")) return;
  if (event.target.matches("input")) {
    if (event.key !== "Escape" || event.isComposing) return;
    // The browser would empty the box without an event, and the text would stay in effect.
    event.preventDefault();
    event.target.blur();
  } else if (Object.hasOwn(SHORTCUTS, event.key)) {
    event.preventDefault();
    SHORTCUTS[event.key]();
  } else if (Object.hasOwn(ARROWS, event.key) && moveFocusInList(ARROWS[event.key])) {
    event.preventDefault();
  }
});
addEventListener("hashchange", refresh);
addEventListener("hashchange", onNavigate);
addEventListener("refresh", refresh);
document.addEventListener("visibilitychange", () => {
  if (!document.hidden) refresh();
});

const systemTheme = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
document.documentElement.dataset.theme = localStorage.getItem("theme") ?? systemTheme;
adoptToken();
render();
onNavigate();
poll();
