// The page shell: polling, connection status, theme and keyboard shortcuts.
//
// A view exports `load(params)`, which fetches its data, and `render(data, params, status)`.

import { adoptToken, currentRoute, get, link } from "./api.js";
import { badge, empty, h, notice, patch } from "./dom.js";
import * as ensemble from "./ensemble.js";
import { duration } from "./format.js";
import * as recipes from "./recipes.js";
import * as tree from "./tree.js";

const VIEWS = { recipes, tree, ensemble };
const POLL_INTERVAL_MS = 1000;
const OUTDATED_AFTER_MS = 5000;
const STATES = {
  connected: ["Connected", "good"],
  "read-only": ["Read-only server", "warn"],
  connecting: ["Connecting", "warn"],
  disconnected: ["Disconnected", "bad"],
  "auth-failed": ["Authentication failed", "bad"],
};

let status = null;
/** The error of the last status request, if it failed. */
let statusError = null;
/** The last data that was loaded, with the route that it belongs to. */
let shown = null;
let loadError = null;
let isLoading = false;
let needsReload = false;

function route() {
  const { view, params } = currentRoute();
  return { view: Object.hasOwn(VIEWS, view) ? view : "recipes", params };
}

async function loadView() {
  if (isLoading) return;
  [isLoading, needsReload] = [true, false];
  const { view, params } = route();
  try {
    shown = { view, params, data: await VIEWS[view].load(params) };
    loadError = null;
  } catch (error) {
    loadError = error;
  }
  isLoading = false;
  render();
  if (needsReload) loadView();
}

function refresh() {
  adoptToken();
  needsReload = true;
  loadView();
}

async function poll() {
  // A hidden tab causes no load.
  if (!document.hidden) {
    try {
      [status, statusError] = [await get("status"), null];
      loadView();
      // Keeps the charts' history filled while another view is open.
      if (route().view !== "ensemble") await get("ensemble");
    } catch (error) {
      statusError = error;
    }
    render();
  }
  setTimeout(poll, POLL_INTERVAL_MS);
}

function connectionProblem() {
  if (statusError?.status === 401) return "Not signed in. Open the link that zk ui printed.";
  if (statusError) return "Disconnected: zk ui is not responding. Check that it is still running.";
  if (!status || status.state === "connected" || status.state === "read-only") return null;
  if (status.state === "auth-failed") {
    return "The server rejected the credentials (AuthFailed). Restart zk ui with valid ones.";
  }
  const reason = status.last_disconnect ? ` (${status.last_disconnect})` : "";
  return `Not connected to ZooKeeper${reason}. Retrying; recipes and nodes may be out of date.`;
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
  const { view } = route();
  const problem = connectionProblem();
  const data = shown?.view === view ? shown.data : null;
  const isOutdated = data?.age_ms > OUTDATED_AFTER_MS;
  patch(document.getElementById("header"), renderHeader(view));
  patch(
    document.getElementById("alerts"),
    problem ? notice("bad", problem) : loadError && notice("bad", loadError.message),
    isOutdated && notice("warn", `This view was last updated ${duration(data.age_ms)} ago.`),
  );
  const main = document.getElementById("view");
  // The ensemble view needs no session, so it stays current without a quorum.
  main.classList.toggle("stale", Boolean(statusError || (problem && view !== "ensemble")));
  const placeholder = problem ? empty("No data", "Waiting for a connection.") : empty("Loading…");
  patch(main, data && status ? VIEWS[view].render(data, shown.params, status) : placeholder);
}

function toggleTheme() {
  const theme = document.documentElement.dataset.theme === "dark" ? "light" : "dark";
  document.documentElement.dataset.theme = theme;
  localStorage.setItem("theme", theme);
}

function moveFocus(step) {
  const items = [...document.querySelectorAll("main [data-item]")];
  const index = items.indexOf(document.activeElement) + step;
  items[Math.max(0, Math.min(index, items.length - 1))]?.focus();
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

addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (document.getElementById("dialog").open) return;
  if (event.target.matches("input")) {
    if (event.key === "Escape") event.target.blur();
  } else if (Object.hasOwn(SHORTCUTS, event.key)) {
    event.preventDefault();
    SHORTCUTS[event.key]();
  }
});
addEventListener("hashchange", refresh);
addEventListener("refresh", refresh);

const systemTheme = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
document.documentElement.dataset.theme = localStorage.getItem("theme") ?? systemTheme;
adoptToken();
render();
poll();
