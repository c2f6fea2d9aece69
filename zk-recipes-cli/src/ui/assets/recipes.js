// The recipes view: possible deadlocks, then the recipes that match the filter, blocked ones first.

import { get } from "./api.js";
import { GROUPS, cardWords, groupOf, isOrphan, recipeCard, rowWords } from "./cards.js";
import { expireButton } from "./demo.js";
import { h } from "./dom.js";
import { focusedKey } from "./focus.js";
import { count, duration, number, scanSummary, sentence } from "./format.js";
import { relink } from "./route.js";
import { empty, filterBox, note, notice, pager, pathLink, row, table } from "./widgets.js";

const PAGE_CARDS = 60;
const MAX_CARD_ROWS = 50;
/** The number of first rows, which are the holder and its successors, that no filter hides. */
const KEPT_ROWS = 3;
/** A scan misses the recipes that appear behind it, which matters once it takes this long. */
const MAX_SCAN_AGE_MS = 5000;

const DEADLOCK = [
  "section.card.cycle.deadlock",
  "Possible deadlock",
  "These sessions wait for each other’s locks",
];
const UNCERTAIN_CYCLE = [
  "section.card.cycle",
  "Uncertain cycle",
  "Harmless if these are kazoo Elections or independent threads",
];

export async function load() {
  const report = await get("recipes");
  if (!report) return null;
  const inCycles = new Set(report.deadlocks.flatMap(({ waits }) => waits.map(({ lock }) => lock)));
  const blocked = new Set(report.blocked_paths);
  for (const recipe of report.recipes) {
    recipe.isInCycle = inCycles.has(recipe.path);
    recipe.isBlocked = blocked.has(recipe.path);
    // A contender keeps its number when the filter hides those before it. As in `zk explain`, the
    // first is 0.
    if (recipe.holders !== undefined) recipe.rows.forEach((one, index) => (one.place = index));
  }
  return report;
}

export function render(report, { params, status, placeholder }) {
  if (!report) return placeholder;
  const { filter = "", group } = params;
  const text = filter.trim().toLowerCase();
  const groupRank = (recipe) => GROUPS.indexOf(groupOf(recipe));
  const inGroup = report.recipes.filter((recipe) => !group || groupOf(recipe) === group);
  const matches = inGroup
    .sort((a, b) => urgency(a) - urgency(b) || groupRank(a) - groupRank(b))
    .map((recipe) => ({ recipe, rows: matchingRows(recipe, text) }))
    .filter(({ rows }) => rows !== null);
  const pages = Math.ceil(matches.length / PAGE_CARDS);
  const page = Math.max(0, Math.min(wantedPage(matches, params), pages - 1));
  const cards = matches
    .slice(page * PAGE_CARDS, (page + 1) * PAGE_CARDS)
    .map(({ recipe, rows }) => recipeCard(recipe, rows.slice(0, MAX_CARD_ROWS)));
  return [
    h(
      "div.toolbar",
      {},
      groupChips(report.recipes, group),
      filterBox(filter, "Filter recipes", "Filter by path, owner, session or state"),
    ),
    h(
      "div.stack",
      {},
      scanNotices(report),
      text !== "" && filterNotice(inGroup),
      report.deadlocks.map((found) => cycle(found, status, DEADLOCK)),
      report.uncertain_cycles.map((found) => cycle(found, status, UNCERTAIN_CYCLE)),
    ),
    h("div.grid", { "data-list": "" }, cards),
    matches.length === 0 && noMatches(report),
    pager(page, pages),
  ];
}

function wantedPage(matches, { page }) {
  const focused = focusedKey("[data-path]");
  const index = matches.findIndex(({ recipe }) => recipe.path === focused);
  return index >= 0 ? Math.floor(index / PAGE_CARDS) : parseInt(page, 10) || 0;
}

/** Ranks deadlocks first, then locks with waiters, then other recipes that may be stuck. */
function urgency(recipe) {
  const { kind, holders, count: total, rows, warnings = [] } = recipe;
  if (recipe.isInCycle) return 0;
  if (recipe.isBlocked) return 1;
  // The standbys of an election are meant to wait.
  const hasWaiters = kind !== "leader latch" && holders < total;
  if (hasWaiters || kind === "crowded" || kind === "busy") return 2;
  const isClosed = recipe.is_set || (kind === "double barrier" && total > 0 && !recipe.is_open);
  const hasWarning = warnings.length > 0 || rows.some(isOrphan);
  return isClosed || hasWarning || kind === "unreadable" ? 3 : 4;
}

/** Returns the rows to show for the lowercase filter `text`, or `null` if nothing matches. */
function matchingRows(recipe, text) {
  const contains = (values) => values.some((value) => value?.toLowerCase().includes(text));
  const { rows } = recipe;
  if (text === "" || contains(cardWords(recipe))) return rows;
  const isMatch = (one) => contains(rowWords(one, recipe));
  if (!rows.some(isMatch)) return null;
  return rows.filter((one, index) => index < KEPT_ROWS || isMatch(one));
}

function groupChips(recipes, selected) {
  const chip = (group) => {
    const total = recipes.filter((recipe) => !group || groupOf(recipe) === group).length;
    const label = group ?? "All";
    const attributes = {
      href: relink({ group, page: null }),
      "data-key": label,
      "aria-current": group === selected && "true",
    };
    return total > 0 && h("a", attributes, label, h("span.muted", {}, total));
  };
  return h("div.chips", {}, [undefined, ...GROUPS].map(chip));
}

/** The notice about the scan is always there, so that the cards stay in place when it changes. */
function scanNotices({ error, scan }) {
  let warning = null;
  if (!scan.is_complete) {
    warning = "Recipes and deadlocks may be missing. ";
  } else if (scan.age_ms > MAX_SCAN_AGE_MS) {
    warning = `Recipes from the last ${duration(scan.age_ms)} may be missing. `;
  }
  return [
    error && notice("bad", sentence(error)),
    notice(warning ? "warn" : "plain", warning, scanSummary(scan)),
  ];
}

function filterNotice(recipes) {
  const countUnread = ({ count: total = 0, rows }) => Math.max(0, total - rows.length);
  const unread = recipes.reduce((sum, recipe) => sum + countUnread(recipe), 0);
  if (unread === 0) return null;
  return notice("warn", `The filter misses ${count(unread, "row")} because of size limits.`);
}

function noMatches({ recipes, scan }) {
  if (recipes.length > 0) return empty("No recipes match", "Change the filter or the group.");
  if (!scan.is_complete) return null;
  return empty("No recipes found", "A recipe appears with the next scan after a client uses it.");
}

function cycle({ waits, count: total }, status, [element, title, explanation]) {
  const party = ({ label, session }) => [
    h("strong", {}, label || session),
    label && h("span.mono.muted", {}, ` (${session})`),
  ];
  const keyOf = ({ waiter, lock }) => `${waiter.session} ${lock}`;
  const waitRow = (wait) => {
    const { waiter, lock, holder } = wait;
    return row(
      keyOf(wait),
      [party(waiter), " waits for ", pathLink(lock), ", held by ", party(holder)],
      status.demo && expireButton(waiter.session, "Expire waiter"),
    );
  };
  return h(
    element,
    { "data-key": waits.map(keyOf).sort()[0], "data-list": "" },
    h("div.card-head", {}, h("h3", {}, title), h("span.muted", {}, explanation)),
    table([], waits.map(waitRow)),
    total > waits.length && note(`${number(total - waits.length)} not shown`),
  );
}
