// The elements that several views share.

import { h } from "./dom.js";
import { number, showPath } from "./format.js";
import { link, relink } from "./route.js";

export const badge = (text, tone = "plain") => h(`span.badge.${tone}`, {}, text);

export const button = (label, onclick, attributes = {}) =>
  h("button", { type: "button", onclick, ...attributes }, label);

export const empty = (title, text) => h("div.empty", {}, h("strong", {}, title), h("p", {}, text));

export const note = (...content) => h("p.note", {}, content);

export const notice = (tone, ...content) => h(`div.notice.${tone}`, {}, content);

export const pathLink = (path) =>
  h("a.mono", { href: link("tree", { path }), "data-item": "" }, showPath(path));

/** Returns a row of a table. `key` names the thing that it shows. */
export function row(key, ...cells) {
  const cell = (content) => h("td", {}, content);
  return h("tr", { "data-key": key }, cells.map(cell));
}

export function table(headings, rows) {
  const heading = (text) => h("th", {}, text);
  const head = headings.length > 0 && h("thead", {}, h("tr", {}, headings.map(heading)));
  return h("table", {}, head, h("tbody", {}, rows));
}

export function card(title, aside, ...content) {
  return h("section.card", {}, h("div.card-head", {}, h("h3", {}, title), aside), content);
}

/** Returns the box for the URL's `filter`. */
export function filterBox(filter, label, placeholder = label) {
  return h("input", {
    id: "filter",
    type: "search",
    value: filter,
    placeholder,
    "aria-label": label,
    oninput: (event) => location.replace(relink({ filter: event.target.value, page: 0 })),
  });
}

/** Scrolls to the start of what a pager's link turns: the list of its card, or else the view. */
function scrollToTop({ target }) {
  const list = target.closest(".card")?.querySelector(".list");
  if (list) list.firstElementChild?.scrollIntoView({ block: "nearest" });
  else scrollTo(0, 0);
}

/** Returns the links that change the URL's `page`, if there are several pages. */
export function pager(page, pages) {
  if (pages <= 1) return null;
  const pageLink = (label, target, rel) => {
    const href = target >= 0 && target < pages && relink({ page: target });
    // Without a `tabindex`, the link would lose the focus on reaching the last page.
    const attributes = href ? { href, onclick: scrollToTop } : { tabindex: -1 };
    return h("a.button", { ...attributes, rel }, label);
  };
  return h(
    "div.pager",
    {},
    pageLink("Previous", page - 1, "prev"),
    h("span.muted", {}, `Page ${number(page + 1)} of ${number(pages)}`),
    pageLink("Next", page + 1, "next"),
  );
}
