// The card of each kind of recipe.

import { h } from "./dom.js";
import { duration, number, sentence } from "./format.js";
import { NO_SESSION } from "./node.js";
import { link, nodeLink } from "./route.js";
import { badge, card, note, pathLink, row, table } from "./widgets.js";

/** For each kind of recipe, its group and the function that renders its body. */
const KINDS = {
  mutex: ["Locks", contenders],
  "read-write lock": ["Locks", contenders],
  "kazoo lock": ["Locks", contenders],
  crowded: ["Locks", () => note("It is too large to be read here; use zk explain.")],
  busy: ["Locks", () => note("Its participants leave faster than they can be read.")],
  "leader latch": ["Elections", contenders],
  semaphore: ["Semaphores", contenders],
  "kazoo semaphore": ["Semaphores", contenders],
  barrier: ["Barriers", (gate) => note(gate.is_set ? "Set, so it is closed: clients wait." : "Not set.")],
  "double barrier": ["Barriers", barrier],
  queue: ["Queues", queue],
  "scheduled job": ["Jobs", summary],
  "partitioned group": ["Partitions", summary],
  service: ["Services", service],
  unreadable: ["Other", (recipe) => note(sentence(recipe.error))],
  idle: ["Other", () => note("No holders or waiters.")],
};
/** The colors of the states of rows. The others are problems. */
const TONES = {
  holds: "good",
  leader: "good",
  entered: "good",
  enabled: "good",
  succeeded: "good",
  live: "good",
  waits: "plain",
  standby: "plain",
  running: "plain",
  failed: "bad",
};

const ORPHAN_NOTE = "Persistent node: no session (remains until deleted).";

export const GROUPS = [...new Set(Object.values(KINDS).map(([group]) => group))];

export const groupOf = (recipe) => KINDS[recipe.kind][0];

/** Returns the word for the state of `member`, which is one of the rows of `recipe`. */
function stateOf(member, { kind, is_open: isOpen }) {
  if (kind === "double barrier") return isOpen === null ? "arrived" : isOpen ? "entered" : "waits";
  if (kind === "leader latch") return member.holds ? "leader" : "standby";
  return member.state ?? (member.holds ? "holds" : "waits");
}

/** Returns whether `member` is a contender with a persistent node, which no expiry removes. */
export const isOrphan = (member) => member.holds !== undefined && member.session === NO_SESSION;

function heading(recipe) {
  const { kind, holders, count: total, isInCycle, isBlocked } = recipe;
  const mark = isInCycle ? "deadlock" : isBlocked && "holder deadlocked";
  const size = holders !== undefined && total > 1 && `, ${number(total)} in all`;
  return [mark && badge(mark, "bad"), h("span.muted", {}, kind, size)];
}

function body(recipe, rows) {
  const element = h("div.rows", {}, KINDS[recipe.kind][1]({ ...recipe, rows }));
  // A browser makes a scrolling element a tab stop, which this one needs only if it has no links.
  if (element.querySelector("a")) element.tabIndex = -1;
  return element;
}

/** Returns the card of `recipe`, with only the given `rows`. */
export function recipeCard(recipe, rows) {
  const { path, count: total = 0 } = recipe;
  const element = card(
    pathLink(path),
    heading(recipe),
    body(recipe, rows),
    total > rows.length && note(`Showing ${number(rows.length)} of ${number(total)}.`),
  );
  element.dataset.path = path;
  element.dataset.key = path;
  return element;
}

/** Returns the pieces of text that the card of `recipe` shows outside its rows. */
export function cardWords(recipe) {
  const element = h("div", {}, pathLink(recipe.path), heading(recipe));
  element.append(body(recipe, []));
  const walker = document.createTreeWalker(element, NodeFilter.SHOW_TEXT);
  const words = [recipe.path];
  while (walker.nextNode()) words.push(walker.currentNode.data);
  return words;
}

/** The same for one row, apart from its number and age. It does not build the row. */
export function rowWords(member, recipe) {
  const { role, detail, ambiguity } = member;
  const owner = member.path ? [ownerOf(member), sessionOf(member)] : [member.label];
  const notes = [ambiguity, isOrphan(member) ? ORPHAN_NOTE : null];
  return [stateOf(member, recipe), role, detail, ...notes, ...owner];
}

const ownerOf = ({ label }) => label || "(no data)";

function sessionOf({ session }) {
  if (session === null) return "session unknown";
  return session === NO_SESSION ? "no session" : session;
}

function stateBadge(member, recipe) {
  const state = stateOf(member, recipe);
  if (member.ambiguity) return badge(`${state}?`, "warn");
  return badge(state, isOrphan(member) ? "warn" : (TONES[state] ?? "warn"));
}

function members(recipe) {
  const memberRow = (member) => {
    const { path, place, role, age_ms: age } = member;
    return row(
      path,
      [place !== undefined && h("span.place.muted", {}, number(place)), stateBadge(member, recipe)],
      [
        h("a.owner", { href: nodeLink(path) }, ownerOf(member)),
        role && h("span.role.muted", {}, role),
      ],
      h("span.mono.muted", { title: "Session" }, sessionOf(member)),
      h("span", { title: "Age of the node" }, age === null ? "age unknown" : duration(age)),
    );
  };
  return table([], recipe.rows.map(memberRow));
}

function contenders(recipe) {
  const caveat = (member) =>
    note(`${member.label || member.session} ${stateOf(member, recipe)} ${member.ambiguity}.`);
  return [
    members(recipe),
    recipe.rows.some(isOrphan) && note(ORPHAN_NOTE),
    recipe.rows.filter((member) => member.ambiguity).map(caveat),
  ];
}

function barrier(recipe) {
  const { count: total, is_open: isOpen } = recipe;
  const arrived = `${number(total)} arrived`;
  return [
    members(recipe),
    isOpen === null
      ? note(`${arrived}. The round may be over: ready exists, but no member has entered.`)
      : note(`${isOpen ? "Open" : "Closed"}, ${arrived}.`),
  ];
}

function service(recipe) {
  return recipe.count === 0 ? note("No instances.") : members(recipe);
}

function summary(recipe) {
  const { warnings, facts, rows } = recipe;
  const warning = (text) => badge(text, "warn");
  const fact = ([name, value]) => [h("dt", {}, name), h("dd", {}, value)];
  const entry = (one) => row(one.label, stateBadge(one, recipe), one.label, one.detail);
  return h(
    "div.summary",
    {},
    warnings.length > 0 && h("p", {}, warnings.map(warning)),
    h("dl", {}, facts.map(fact)),
    table([], rows.map(entry)),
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
