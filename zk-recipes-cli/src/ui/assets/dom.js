// DOM construction and patching. Strings only ever become text nodes, never markup.

import { visible } from "./format.js";

const SVG_TAGS = new Set(["svg", "path", "line", "text"]);
const HANDLERS = ["onchange", "onclick", "onclose", "oninput", "onsubmit"];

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

/**
 * Updates the children of `parent` in place, which preserves focus, selection and scrolling.
 *
 * An element that stands for one of several things needs a `data-key` that names it. Otherwise, the
 * focus would move to another thing when they shift.
 */
export function patch(parent, ...children) {
  const focused = document.activeElement;
  patchChildren(parent, toNodes(children));
  // Moving an element takes its focus away.
  if (focused !== document.activeElement) focused.focus({ preventScroll: true });
}

function patchChildren(parent, nodes) {
  const before = byKey(parent.childNodes);
  const after = byKey(nodes);
  for (const [key, old] of before) {
    if (!after.has(key)) old.remove();
  }
  let next = parent.firstChild;
  for (const [key, wanted] of after) {
    const node = before.get(key) ?? wanted;
    if (node !== wanted) patchNode(node, wanted);
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** Indexes siblings by what they stand for. Those that look alike are told apart by their order. */
function byKey(nodes) {
  const counts = new Map();
  const index = new Map();
  for (const node of nodes) {
    const identity = node instanceof Element && (node.dataset.key ?? (node.id || node.classList));
    const name = `${node.nodeName} ${identity}`;
    counts.set(name, (counts.get(name) ?? 0) + 1);
    index.set(`${counts.get(name)} ${name}`, node);
  }
  return index;
}

function patchNode(old, node) {
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== node.data) old.data = node.data;
    return;
  }
  // What the user has typed stays until the view asks for another value.
  if (old.nodeName === "INPUT" && old.defaultValue !== node.value && old.value !== node.value) {
    old.value = node.value;
  }
  for (const name of old.getAttributeNames()) {
    if (!node.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of node.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  for (const handler of HANDLERS) old[handler] = node[handler];
  patchChildren(old, node.childNodes);
}

const isPresent = (value) => value !== null && value !== undefined && value !== false;

function toNodes(children) {
  const toNode = (child) => (child instanceof Node ? child : new Text(visible(String(child))));
  return children.flat(Infinity).filter(isPresent).map(toNode);
}
