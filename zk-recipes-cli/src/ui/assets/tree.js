// The tree view: one page of children or search results, next to the selected node.

import { get } from "./api.js";
import { isPlainText } from "./bytes.js";
import { h } from "./dom.js";
import { focusedKey } from "./focus.js";
import { count, duration, number, scanSummary, sentence, showPath } from "./format.js";
import { describeSize, formatsOf, readNode, showData } from "./node.js";
import { baseName, childPath, parentPath } from "./path.js";
import { link, nodeLink, relink, requestRefresh } from "./route.js";
import { badge, card, empty, filterBox, note, notice, pager, row, table } from "./widgets.js";
import { writeButtons } from "./writes.js";

const ACL_HEADINGS = ["Scheme", "Id", "Permissions"];

/** The last search. A search scans the tree, so it is polled only until it is over. */
let lastSearch = null;

const listedPath = ({ path = "/", list }) => (list === "parent" ? parentPath(path) : path);

/** Identifies the list that `params` ask for. Its pages differ only in where they are cut. */
function listKey(params) {
  return JSON.stringify(params.search ?? [listedPath(params), params.filter ?? ""]);
}

/** Turns an error about the node itself, such as NoAuth, into data that the view can show. */
function asData(error) {
  if (!error.status || error.status === 401 || error.status === 503) throw error;
  return { error: sentence(error.message) };
}

export async function load(params) {
  const { path = "/", search } = params;
  if (!search) lastSearch = null;
  const [node, listing] = await Promise.all([
    readNode(path).catch(asData),
    search ? runSearch(search) : listChildren(params).catch(asData),
  ]);
  return { path, node, key: listKey(params), listing, age_ms: listing.age_ms };
}

function listChildren(params) {
  const { path = "/", list, filter = "", page } = params;
  const focused = focusedKey(".list a");
  const selected = list === "parent" ? baseName(path) : "";
  const position = page && !focused ? { page } : { reveal: focused ?? selected };
  return get("children", { path: listedPath(params), filter, ...position });
}

const isOver = ({ error, has_more: hasMore, scan }) => error || hasMore || scan.is_finished;

async function runSearch(text) {
  if (lastSearch?.text !== text || !isOver(lastSearch)) {
    const reply = await get("search", { path: "/", filter: text }).catch(asData);
    lastSearch = { ...reply, text, time: Date.now() };
  }
  return lastSearch;
}

export function render(data, { params, status, placeholder }) {
  const { path = "/", search } = params;
  // What was loaded for an earlier URL must not pass for what this one names.
  const node = data?.path === path ? data.node : null;
  const listing = data?.key === listKey(params) ? data.listing : null;
  const pending = (title) => card(title, null, placeholder.cloneNode(true));
  const list = search
    ? (listing && results(listing, path)) || pending("Search")
    : children(listing, params, placeholder);
  list.dataset.key = search ? "results" : listedPath(params);
  return [
    h("div.toolbar", {}, breadcrumbs(path), searchBox(params)),
    h(
      "div.split",
      {},
      list,
      h(
        "div.stack",
        { id: "node", "data-key": path },
        node ? details(node, listing, params, status) : pending("Node"),
      ),
    ),
  ];
}

function breadcrumbs(path) {
  const names = path.split("/").slice(1).filter(Boolean);
  const crumb = (name, depth) => {
    const href = link("tree", { path: `/${names.slice(0, depth).join("/")}` });
    const rel = depth === names.length - 1 && "up";
    return h("a", { href, "data-key": href, rel }, showPath(name));
  };
  return h("nav.crumbs.mono", { "aria-label": "Path" }, ["root", ...names].map(crumb));
}

/** The URL holds the box's text: as `text` while it is typed, and as `search` once submitted. */
function searchBox({ search, text }) {
  const onsubmit = (event) => {
    event.preventDefault();
    const { value } = event.target.elements.search;
    lastSearch = null;
    const isPath = value.startsWith("/");
    location.assign(isPath ? link("tree", { path: value }) : relink({ search: value, text: null }));
    // The URL stays the same if a search is repeated.
    requestRefresh();
  };
  const input = h("input", {
    name: "search",
    type: "search",
    value: search ?? text ?? "",
    placeholder: "Search all names, or go to /a/path",
    "aria-label": "Search the tree",
    oninput: (event) => location.replace(relink({ search: null, text: event.target.value })),
  });
  return h("form", { onsubmit }, input);
}

function item(name, href, isSelected, ...badges) {
  const current = isSelected && "true";
  const attributes = { href, "data-key": name, "data-item": "", "aria-current": current };
  return h("a", attributes, h("span.mono.name", {}, showPath(name)), badges);
}

function results(search, selected) {
  const { error, paths, has_more: hasMore, scan, time } = search;
  if (error) return card("Search", null, notice("bad", error));
  const isPartial = !hasMore && !scan.is_complete;
  const result = (path) => item(path, relink({ path, as: null }), path === selected);
  return card(
    `${hasMore ? "First " : ""}${count(paths.length, "result")}${isPartial ? " so far" : ""}`,
    h("a", { href: nodeLink(selected) }, "Close"),
    h("div.list", { "data-list": "" }, paths.map(result)),
    note(
      scanSummary(scan),
      isPartial && " The search is incomplete.",
      isOver(search) &&
        ` It ended ${duration(Date.now() - time)} ago; submit it again to update it.`,
    ),
  );
}

function children(listing, params, placeholder) {
  const parent = listedPath(params);
  const title = h("span.mono", {}, showPath(parent));
  const filter = filterBox(params.filter ?? "", "Filter children");
  if (!listing) return card(title, null, filter, placeholder);
  if (listing.error) return card(title, null, empty("Cannot list the children", listing.error));
  const { page, pages, total, matches } = listing;
  const child = ({ name, children: size, is_ephemeral: isEphemeral, is_denied: isDenied }) => {
    const path = childPath(parent, name);
    return item(
      name,
      size > 0 ? link("tree", { path }) : relink({ path, list: "parent", page: null, as: null }),
      path === params.path,
      isEphemeral && badge("ephemeral", "info"),
      isDenied && badge("NoAuth", "warn"),
      size > 0 && h("span.muted", {}, `${number(size)} ›`),
    );
  };
  return card(
    title,
    h("span.muted", { id: "total" }, `${number(total)} ${total === 1 ? "child" : "children"}`),
    filter,
    h("div.list", { "data-list": "" }, listing.children.map(child)),
    matches === 0 && note(total > 0 ? "No children match." : "No children."),
    pager(page, pages),
  );
}

/** Returns what follows the deletion of the selected node: its list stays as it is. */
function afterDelete(listing, { path = "/", list, filter, search, text }) {
  const place = list === "parent" ? { filter, page: listing?.page || null } : {};
  const url = link("tree", { path: parentPath(path), ...place, search, text });
  const key = search ? path : baseName(path);
  const findFocus = () => {
    const rows = document.querySelector(".list")?.children;
    if (!rows) return null;
    const others = [...rows].filter((one) => one.dataset.key !== key);
    const neighbor = others.find((one) => one.dataset.key > key) ?? others.at(-1);
    return neighbor ?? document.querySelector(".crumbs a:last-child");
  };
  const onSuccess = () => {
    if (lastSearch?.paths) lastSearch.paths = lastSearch.paths.filter((one) => one !== path);
  };
  return { next: { url, findFocus }, onSuccess };
}

function details(node, listing, params, status) {
  const { as } = params;
  const { error, bytes, stat, acl } = node;
  if (error) return card("Node", null, empty("Cannot read the node", error));
  const denied = (what) => empty("Permission denied (NoAuth)", `You may not read this ${what}.`);
  const mono = (text) => h("span.mono", {}, text);
  const statRow = ([name, value]) => h("div", {}, h("dt", {}, name), h("dd.mono", {}, value));
  const aclRow = ({ scheme, id, perms }) => row(id, mono(scheme), mono(id), mono(perms));
  return [
    bytes ? dataCard(bytes, as) : card("Data", null, denied("node’s data")),
    status.allow_writes && stat && writeButtons(node, as === "Hex", afterDelete(listing, params)),
    card("Stat", null, stat ? h("dl", {}, Object.entries(stat).map(statRow)) : denied("Stat")),
    card("ACL", null, acl ? table(ACL_HEADINGS, acl.map(aclRow)) : denied("ACL")),
  ];
}

function dataCard(bytes, requested) {
  const formats = formatsOf(bytes);
  const preferred = isPlainText(bytes) ? formats[0] : "Hex";
  const selected = formats.includes(requested) ? requested : preferred;
  const tab = (name) => {
    const current = name === selected && "true";
    return h("a", { href: relink({ as: name }), "data-key": name, "aria-current": current }, name);
  };
  return card(
    ["Data ", h("span.muted", {}, describeSize(bytes, selected !== "Hex"))],
    h("div.chips", {}, formats.map(tab)),
    showData(bytes, selected),
  );
}
