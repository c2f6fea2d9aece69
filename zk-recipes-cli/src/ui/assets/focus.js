// The keyboard focus.
//
// `j` and `k` move it through the items of a view, which have `data-item`. An element with
// `data-list` is one tab stop, and the arrow keys move through its links and buttons.

/** The URL at the time when the focus last moved. */
let focusedAt = null;
/** The element of the view that last had the focus. */
let lastFocused = null;
/** The URL and the `find` function of a request to move the focus. */
let wanted = null;
/** For each list, the `control` that is its tab stop, and that control's `index`. */
const tabStops = new WeakMap();
/** The control that has taken the place of the focused one, which was removed. */
let successor = null;

const controlsOf = (list) => [...list.querySelectorAll("a[href], button")];

const nearest = (elements, index) => elements[Math.max(0, Math.min(index, elements.length - 1))];

addEventListener("focusin", ({ target }) => {
  focusedAt = location.href;
  wanted = null;
  successor = null;
  if (target.closest("main")) lastFocused = target;
  const list = target.closest("[data-list]");
  if (list) updateTabStop(list);
});

/**
 * Returns the key of the focused row that matches `selector`, so that a view can turn to its page.
 * A URL that has changed since takes precedence.
 */
export function focusedKey(selector) {
  if (focusedAt !== location.href) return null;
  return document.activeElement.closest(selector)?.dataset.key ?? null;
}

/** Moves the focus to the next item if `step` is 1, or to the previous one if it is -1. */
export function moveFocus(step) {
  if (focusSuccessor()) return;
  const items = [...document.querySelectorAll("main [data-item]")];
  const focused = document.activeElement;
  if (!focused.closest("[data-list]")) return items[0]?.focus();
  const side = step > 0 ? Node.DOCUMENT_POSITION_FOLLOWING : Node.DOCUMENT_POSITION_PRECEDING;
  const candidates = items.filter((item) => focused.compareDocumentPosition(item) & side);
  candidates.at(step > 0 ? 0 : -1)?.focus();
}

/** Moves the focus by `step` within its list. Returns `false` if it is not in a list. */
export function moveFocusInList(step) {
  if (focusSuccessor()) return true;
  const list = document.activeElement.closest("[data-list]");
  const controls = list ? controlsOf(list) : [];
  const index = controls.indexOf(document.activeElement);
  if (index >= 0) nearest(controls, index + step).focus();
  return index >= 0;
}

function focusSuccessor() {
  if (!successor?.isConnected || focusedAt !== location.href) return false;
  successor.focus();
  return true;
}

/** Gives the focus back to the view, if the element that had it was removed. */
export function returnFocus() {
  if (document.activeElement === document.body) lastFocused?.focus({ preventScroll: true });
}

/** Focuses the element that `find` returns, once there is one, unless the user moves on first. */
export function focusWhenShown(find) {
  wanted = { url: location.href, find };
}

/** Must be called whenever the view has been rendered. */
export function updateFocus() {
  for (const list of document.querySelectorAll("[data-list]")) updateTabStop(list);
  if (wanted?.url === location.href) wanted.find()?.focus();
  else wanted = null;
}

function updateTabStop(list) {
  const controls = controlsOf(list);
  const previous = tabStops.get(list);
  let control = [document.activeElement, previous?.control].find((one) => controls.includes(one));
  if (!control && previous && isUsersPlace(previous.control)) {
    // It does not get the focus yet, or a key that was meant for the other would act on it.
    control = successor = nearest(controls, previous.index);
  }
  control ??= list.querySelector("[aria-current]") ?? controls[0];
  tabStops.set(list, { control, index: controls.indexOf(control) });
  for (const one of controls) one.tabIndex = one === control ? 0 : -1;
}

function isUsersPlace(control) {
  const hasMovedOn = focusedAt !== location.href || document.activeElement !== document.body;
  return !hasMovedOn && control === (successor ?? lastFocused);
}
