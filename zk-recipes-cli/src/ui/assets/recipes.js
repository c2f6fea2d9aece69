// The recipes view: one card per recipe, preceded by possible deadlocks.

import { get, link, nodeLink, relink } from "./api.js";
import { badge, card, empty, h, notice, table } from "./dom.js";
import { expireButton } from "./editor.js";
import { count, duration, number } from "./format.js";

const MAX_CARDS = 60;
/** A scan misses the recipes that appear behind it, which matters once it takes this long. */
const MAX_SCAN_AGE_MS = 5000;

/** For each kind of recipe, its group and the function that renders its body. */
const KINDS = {
  mutex: ["Locks", contenders],
  "read-write lock": ["Locks", contenders],
  "kazoo lock": ["Locks", contenders],
  crowded: ["Locks", (lock) => note(`${number(lock.count)} children; use zk explain.`)],
  busy: ["Locks", () => note("Its participants leave faster than they can be read.")],
  "leader latch": ["Elections", (latch) => contenders(latch, "leader", "standby")],
  semaphore: ["Semaphores", contenders],
  "kazoo semaphore": ["Semaphores", contenders],
  barrier: ["Barriers", (gate) => note(gate.is_set ? "Set: clients wait." : "Not set.")],
  "double barrier": ["Barriers", barrier],
  queue: ["Queues", queue],
  "scheduled job": ["Jobs", summary],
  "partitioned group": ["Partitions", summary],
  service: ["Services", service],
  unreadable: ["Other", (recipe) => note(recipe.error)],
  idle: ["Other", () => note("No holders or waiters.")],
};
/** The colors of the states of runs and members. The others are problems. */
const TONES = { running: "plain", succeeded: "good", live: "good", failed: "bad" };
const DEADLOCK = [
  "section.card.deadlock",
  "Possible deadlock",
  "These sessions wait for each other’s locks",
];
const UNCERTAIN_CYCLE = [
  "section.card",
  "Uncertain cycle",
  "Harmless if these are kazoo Elections or independent threads",
];
const GROUPS = [...new Set(Object.values(KINDS).map(([group]) => group))];

export const load = () => get("recipes");

export function render(report, { filter = "", group }, status) {
  const groupOf = (recipe) => KINDS[recipe.kind][0];
  const matches = report.recipes
    .filter((recipe) => (!group || groupOf(recipe) === group) && contains(recipe, filter))
    .sort((a, b) => GROUPS.indexOf(groupOf(a)) - GROUPS.indexOf(groupOf(b)));
  const chip = (name) => {
    const total = report.recipes.filter((recipe) => !name || groupOf(recipe) === name).length;
    const attributes = { href: relink({ group: name }), "aria-current": name === group && "true" };
    return total > 0 && h("a", attributes, name ?? "All", h("span.muted", {}, total));
  };
  const stuck = new Set(report.deadlocks.flatMap(({ waits }) => waits.map((wait) => wait.lock)));
  return [
    h(
      "div.toolbar",
      {},
      h("div.chips", {}, [undefined, ...GROUPS].map(chip)),
      h("input", {
        id: "filter",
        type: "search",
        value: filter,
        placeholder: "Filter by path, owner or session",
        "aria-label": "Filter recipes",
        oninput: (event) => location.replace(relink({ filter: event.target.value })),
      }),
    ),
    h(
      "div.stack",
      {},
      report.error && notice("bad", report.error),
      !report.scan.is_complete &&
        notice("warn", "Recipes and deadlocks may be missing. ", scanSummary(report.scan)),
      report.scan.is_complete &&
        report.scan.age_ms > MAX_SCAN_AGE_MS &&
        notice("warn", `Recipes newer than ${duration(report.scan.age_ms)} may be missing.`),
      report.deadlocks.map((found) => cycle(found, status, DEADLOCK)),
      report.uncertain_cycles.map((found) => cycle(found, status, UNCERTAIN_CYCLE)),
    ),
    h("div.grid", {}, matches.slice(0, MAX_CARDS).map((one) => recipeCard(one, stuck))),
    matches.length === 0 &&
      report.scan.is_complete &&
      empty("No recipes found", "A recipe appears with the next scan after a client uses it."),
    h(
      "p.muted",
      {},
      matches.length > MAX_CARDS && `Showing ${MAX_CARDS} of ${matches.length} recipes. `,
      report.scan.is_complete && scanSummary(report.scan),
    ),
  ];
}

export function scanSummary(scan) {
  const { nodes, previous_nodes: total, denied, too_large: tooLarge } = scan;
  return [
    scan.is_finished
      ? `Scanned ${count(nodes, "node")}.`
      : `Scanned ${count(nodes, "node")} ${total ? `of about ${number(total)}` : "so far"}.`,
    denied > 0 ? ` Skipped ${count(denied, "unreadable path")} (NoAuth).` : "",
    tooLarge > 0 ? ` Skipped ${count(tooLarge, "path")} because of size limits.` : "",
  ].join("");
}

function contains({ path, rows = [] }, filter) {
  const texts = [path, ...rows.flatMap((row) => [row.label, row.session ?? ""])];
  return texts.some((text) => text.toLowerCase().includes(filter.toLowerCase()));
}

function cycle({ waits, count: total }, status, [element, title, explanation]) {
  const party = ({ label, session }) => h("strong", { title: session }, label || session);
  const row = ({ waiter, lock, holder }) => [
    [party(waiter), " waits for ", pathLink(lock), ", held by ", party(holder)],
    h("span.mono.muted", {}, waiter.session),
    status.demo && expireButton(waiter.session),
  ];
  return h(
    element,
    {},
    h("div.card-head", {}, h("h3", {}, title), h("span.muted", {}, explanation)),
    table([], waits.map(row)),
    total > waits.length && note(`and ${number(total - waits.length)} more`),
  );
}

function recipeCard(recipe, stuck) {
  const { path, kind, rows, count: total } = recipe;
  const element = card(
    pathLink(path),
    [stuck.has(path) && badge("deadlock", "bad"), h("span.muted", {}, kind)],
    h("div.rows", {}, KINDS[kind][1](recipe)),
    rows && total > rows.length && note(`and ${number(total - rows.length)} more`),
  );
  element.dataset.path = path;
  return element;
}

const pathLink = (path) => h("a.mono", { href: link("tree", { path }), "data-item": "" }, path);

function note(text) {
  return h("p.note", {}, text);
}

function members(rows, state) {
  const cells = (row) => [
    state(row),
    h("a.owner", { href: nodeLink(row.path) }, row.label || "(no data)"),
    h("span.mono.muted", { title: "Session" }, row.session === "0x0" ? "no session" : row.session),
    h("span", { title: "Age of the node" }, duration(row.age_ms)),
  ];
  return table([], rows.map(cells));
}

function contenders({ rows }, holds = "holds", waits = "waits") {
  const state = (row) => (row.holds ? holds : waits);
  const caveat = (row) => note(`${row.label || row.session} ${state(row)} ${row.ambiguity}.`);
  return [
    members(rows, (row) =>
      row.ambiguity
        ? badge(`${state(row)}?`, "warn")
        : badge(state(row), row.holds ? "good" : "plain"),
    ),
    rows.filter((row) => row.ambiguity).map(caveat),
  ];
}

function barrier({ rows, count: arrived, is_open: isOpen }) {
  return [
    members(rows, () => (isOpen ? badge("entered", "good") : badge("waits"))),
    note(`${isOpen ? "Open" : "Closed"}, ${number(arrived)} arrived.`),
  ];
}

function service({ rows }) {
  if (rows.length === 0) return note("No instances.");
  return members(rows, ({ state }) => badge(state, state === "enabled" ? "good" : "warn"));
}

function summary({ warnings, facts, rows }) {
  const cells = ({ state, label, detail }) => [badge(state, TONES[state] ?? "warn"), label, detail];
  return h(
    "div.summary",
    {},
    warnings.length > 0 && h("p", {}, warnings.map((text) => badge(text, "warn"))),
    h("dl", {}, facts.map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)])),
    table([], rows.map(cells)),
  );
}

function queue(recipe) {
  const { depth, claimed, dead_letters: dead = null, dead_letter_path: path } = recipe;
  const figure = (value, label) => h("div", {}, h("b", {}, number(value)), label);
  return h(
    "div.figures",
    {},
    figure(depth, recipe.is_exact ? "queued" : "queued, at most"),
    figure(claimed, "claimed"),
    dead > 0
      ? h("a.dead", { href: link("tree", { path }) }, figure(dead, "dead letters"))
      : figure(dead, "dead letters"),
  );
}
