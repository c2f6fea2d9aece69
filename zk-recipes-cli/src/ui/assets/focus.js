// The keyboard focus.
//
// `j` and `k` move it through the items of a view, which have `data-item`. An element with
// `data-list` is one tab stop, and the arrow keys move through its links and buttons.

/** The URL at the time when the focus last moved. */
let focusedAt = null;
/** The element of the view that last had the focus, and its index among the items. */
let last = { element: null, index: -1 };
/** The URL and the `find` function of a request to move the focus. */
let wanted = null;
/** For each list, the control that last had the focus. */
const tabStops = new WeakMap();

const viewItems = () => [...document.querySelectorAll("main [data-item]")];

const controlsOf = (list) => [...list.querySelectorAll("a[href], button")];

addEventListener("focusin", ({ target }) => {
  focusedAt = location.href;
  wanted = null;
  if (target.closest("main")) last = { element: target, index: viewItems().indexOf(target) };
  const list = target.closest("[data-list]");
  if (!list) return;
  tabStops.set(list, target);
  setTabStop(list);
});

/**
 * Returns the key of the focused row that matches `selector`, so that a view can turn to its page.
 * A URL that has changed since takes precedence.
 */
export function focusedKey(selector) {
  if (focusedAt !== location.href) return null;
  return document.activeElement.closest(selector)?.dataset.key ?? null;
}

/** Moves the focus by `step` items. If the focused item is gone, counts from its place. */
export function moveFocus(step) {
  const items = viewItems();
  const isGone = focusedAt === location.href && last.element?.isConnected === false;
  // The next item has moved up into that place.
  if (isGone) focusNearest(items, last.index + Math.min(step, 0));
  else focusNearest(items, items.indexOf(document.activeElement) + step);
}

/** Moves the focus by `step` within its list. Returns `false` if it is not in a list. */
export function moveFocusInList(step) {
  const list = document.activeElement.closest("[data-list]");
  const controls = list ? controlsOf(list) : [];
  const index = controls.indexOf(document.activeElement);
  if (index >= 0) focusNearest(controls, index + step);
  return index >= 0;
}

function focusNearest(elements, index) {
  elements[Math.max(0, Math.min(index, elements.length - 1))]?.focus();
}

/** Gives the focus back to the view, if the element that had it was removed. */
export function returnFocus() {
  if (document.activeElement === document.body) last.element?.focus({ preventScroll: true });
}

/** Focuses the element that `find` returns, once there is one, unless the user moves on first. */
export function focusWhenShown(find) {
  wanted = { url: location.href, find };
}

/** Must be called whenever the view has been rendered. */
export function updateFocus() {
  for (const list of document.querySelectorAll("[data-list]")) setTabStop(list);
  if (wanted?.url === location.href) wanted.find()?.focus();
  else wanted = null;
}

function setTabStop(list) {
  const controls = controlsOf(list);
  const candidates = [tabStops.get(list), list.querySelector("[aria-current]"), controls[0]];
  const stop = candidates.find((candidate) => controls.includes(candidate));
  for (const control of controls) control.tabIndex = control === stop ? 0 : -1;
}
