// DOM construction and patching. Strings only ever become text nodes, never markup.

import { visible } from "./format.js";

const SVG_TAGS = new Set(["svg", "path", "line", "text"]);
const HANDLERS = ["onclick", "oninput", "onsubmit"];

/** Creates an element from a selector such as `div.card`. Skips `null` and `false` values. */
export function h(selector, attributes = {}, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  element.classList.add(...classes);
  for (const [name, value] of Object.entries(attributes)) {
    if (HANDLERS.includes(name)) element[name] = value;
    else if (isPresent(value)) element.setAttribute(name, value);
  }
  element.append(...toNodes(children));
  return element;
}

/** Updates the children of `parent` in place, which preserves focus, selection and scrolling. */
export function patch(parent, ...children) {
  const [before, after] = [[...parent.childNodes], toNodes(children)];
  after.forEach((node, index) => {
    if (index < before.length) patchNode(before[index], node);
    else parent.append(node);
  });
  before.slice(after.length).forEach((node) => node.remove());
}

function patchNode(old, node) {
  if (old.nodeName !== node.nodeName) return old.replaceWith(node);
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== node.data) old.data = node.data;
    return;
  }
  for (const name of old.getAttributeNames()) {
    if (!node.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of node.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  for (const handler of HANDLERS) old[handler] = node[handler];
  if (old.nodeName === "INPUT" && old !== document.activeElement) old.value = node.value;
  patch(old, ...node.childNodes);
}

const isPresent = (value) => value !== null && value !== undefined && value !== false;

function toNodes(children) {
  const toNode = (child) => (child instanceof Node ? child : new Text(visible(String(child))));
  return children.flat(Infinity).filter(isPresent).map(toNode);
}

export const badge = (text, tone = "plain") => h(`span.badge.${tone}`, {}, text);

export const empty = (title, text) => h("div.empty", {}, h("strong", {}, title), h("p", {}, text));

export const notice = (tone, ...content) => h(`div.notice.${tone}`, {}, content);

export function table(headings, rows) {
  const row = (tag, cells) => h("tr", {}, cells.map((cell) => h(tag, {}, cell)));
  const head = headings.length > 0 && h("thead", {}, row("th", headings));
  return h("table", {}, head, h("tbody", {}, rows.map((cells) => row("td", cells))));
}

export function card(title, aside, ...content) {
  return h("section.card", {}, h("div.card-head", {}, h("h3", {}, title), aside), content);
}
