// The tree view: one page of children or search results, next to the selected node.

import { get, link, nodeLink, relink } from "./api.js";
import { badge, card, empty, h, notice, table } from "./dom.js";
import { writeButtons } from "./editor.js";
import * as format from "./format.js";
import { scanSummary } from "./recipes.js";

const { childPath, count, number, parentPath } = format;
const ACL_HEADINGS = ["Scheme", "Id", "Permissions"];
const MAX_HEX_BYTES = 64 * 1024;

/** The last search. A search scans the tree, so it is polled only until it is over. */
let lastSearch = null;

const listedPath = ({ path = "/", list }) => (list === "parent" ? parentPath(path) : path);

/** Turns an error about the node itself, such as NoAuth, into data that the view can show. */
function asData(error) {
  if (!error.status || error.status === 401 || error.status === 503) throw error;
  return { error: error.message };
}

export async function load(params) {
  const { path = "/", filter = "", page = 0, search } = params;
  const [node, listing] = await Promise.all([
    get("node", { path }).catch(asData),
    search
      ? runSearch(search)
      : get("children", { path: listedPath(params), filter, page }).catch(asData),
  ]);
  return { node, listing };
}

async function runSearch(text) {
  const isOver = ({ error, has_more: hasMore, scan }) => error || hasMore || scan.is_finished;
  if (lastSearch?.text !== text || !isOver(lastSearch)) {
    lastSearch = { text, ...(await get("search", { path: "/", filter: text }).catch(asData)) };
  }
  return lastSearch;
}

function submitSearch(event) {
  event.preventDefault();
  const text = event.target.elements.search.value;
  lastSearch = null;
  location.assign(text.startsWith("/") ? link("tree", { path: text }) : relink({ search: text }));
}

export function render({ node, listing }, params, status) {
  const { path = "/", search = "" } = params;
  const input = h("input", {
    name: "search",
    type: "search",
    value: search,
    placeholder: "Search all names, or go to /a/path",
    "aria-label": "Search the tree",
  });
  return [
    h("div.toolbar", {}, breadcrumbs(path), h("form", { onsubmit: submitSearch }, input)),
    h(
      "div.split",
      {},
      search ? results(listing, path) : children(listing, params),
      h("div.stack", { id: "node" }, details(node, params, status)),
    ),
  ];
}

function breadcrumbs(path) {
  const names = path.split("/").slice(1).filter(Boolean);
  const crumb = (name, depth) => {
    const href = link("tree", { path: `/${names.slice(0, depth).join("/")}` });
    return h("a", { href, rel: depth === names.length - 1 && "up" }, name);
  };
  return h("nav.crumbs.mono", { "aria-label": "Path" }, ["root", ...names].map(crumb));
}

function item(name, href, isSelected, ...badges) {
  const attributes = { href, "data-item": "", "aria-current": isSelected && "true" };
  return h("a", attributes, h("span.mono.name", {}, name), badges);
}

function results({ error, paths, has_more: hasMore, scan }, selected) {
  if (error) return card("Search", null, notice("bad", error));
  const isPartial = !hasMore && !scan.is_complete;
  const result = (path) => item(path, relink({ path }), path === selected);
  return card(
    `${hasMore ? "First " : ""}${count(paths.length, "result")}${isPartial ? " so far" : ""}`,
    h("a", { href: nodeLink(selected) }, "Close"),
    h("div.list", {}, paths.map(result)),
    h("p.note", {}, scanSummary(scan), isPartial && " The search is incomplete."),
  );
}

function children(listing, params) {
  const parent = listedPath(params);
  const title = h("span.mono", {}, parent);
  if (listing.error) return card(title, null, empty("Cannot list the children", listing.error));
  const { page, pages, total, matches } = listing;
  const child = ({ name, children: size, is_ephemeral: isEphemeral, is_denied: isDenied }) => {
    const path = childPath(parent, name);
    return item(
      name,
      size > 0 ? link("tree", { path }) : relink({ path, list: "parent", as: null }),
      path === params.path,
      isEphemeral && badge("ephemeral", "info"),
      isDenied && badge("NoAuth", "warn"),
      size > 0 && h("span.muted", {}, `${number(size)} ›`),
    );
  };
  const pageLink = (label, target, rel) => {
    const href = target >= 0 && target < pages && relink({ page: target });
    return h("a.button", { href, rel }, label);
  };
  return card(
    title,
    h("span.muted", { id: "total" }, `${number(total)} ${total === 1 ? "child" : "children"}`),
    h("input", {
      id: "filter",
      type: "search",
      value: params.filter ?? "",
      placeholder: "Filter children",
      "aria-label": "Filter children",
      oninput: (event) => location.replace(relink({ filter: event.target.value, page: null })),
    }),
    h("div.list", {}, listing.children.map(child)),
    matches === 0 && h("p.note", {}, total > 0 ? "No children match." : "No children."),
    pages > 1 &&
      h(
        "div.pager",
        {},
        pageLink("Previous", page - 1, "prev"),
        h("span.muted", {}, `Page ${number(page + 1)} of ${number(pages)}`),
        pageLink("Next", page + 1, "next"),
      ),
  );
}

function details({ error, data, stat, acl }, { path = "/", as }, status) {
  if (error) return card("Node", null, empty("Cannot read the node", error));
  const bytes = data === null ? null : format.fromBase64(data);
  const denied = (what) => empty("Permission denied (NoAuth)", `You may not read this ${what}.`);
  const mono = (text) => h("span.mono", {}, text);
  const statRow = ([name, value]) => h("div", {}, h("dt", {}, name), h("dd.mono", {}, value));
  const aclRow = ({ scheme, id, perms }) => [scheme, id, perms].map(mono);
  return [
    bytes ? dataCard(bytes, as) : card("Data", null, denied("node’s data")),
    status.allow_writes &&
      stat &&
      writeButtons(path, bytes, { version: stat.dataVersion, czxid: stat.cZxid }),
    card("Stat", null, stat ? h("dl", {}, Object.entries(stat).map(statRow)) : denied("Stat")),
    card("ACL", null, acl ? table(ACL_HEADINGS, acl.map(aclRow)) : denied("ACL")),
  ];
}

function dataCard(bytes, requested) {
  const text = format.decodeText(bytes);
  const json = text === null ? null : format.indentJson(text);
  const forms = { JSON: json, Text: text, Hex: format.hexDump(bytes.subarray(0, MAX_HEX_BYTES)) };
  const available = Object.keys(forms).filter((name) => forms[name] !== null);
  const selected = available.includes(requested) ? requested : available[0];
  const tab = (name) =>
    h("a", { href: relink({ as: name }), "aria-current": name === selected && "true" }, name);
  return card(
    ["Data ", h("span.muted", {}, count(bytes.length, "byte"))],
    h("div.chips", {}, available.map(tab)),
    bytes.length > 0
      ? h("pre", { tabindex: 0 }, new Text(format.visible(forms[selected], "\n\t")))
      : h("p.note", {}, "This node has no data."),
    selected === "Hex" &&
      bytes.length > MAX_HEX_BYTES &&
      h("p.note", {}, `Showing the first ${count(MAX_HEX_BYTES, "byte")}.`),
  );
}
