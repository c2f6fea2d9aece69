// The keyboard focus, which moves through the items of a view.

/** The URL at the time when the focus last moved. */
let focusedAt = null;
addEventListener("focusin", () => {
  focusedAt = location.href;
});

/**
 * Returns the key of the focused row that matches `selector`, so that a view can turn to its page.
 * A URL that has changed since takes precedence.
 */
export function focusedKey(selector) {
  if (focusedAt !== location.href) return null;
  return document.activeElement.closest(selector)?.dataset.key ?? null;
}

export function moveFocus(step) {
  const items = [...document.querySelectorAll("main [data-item]")];
  const index = items.indexOf(document.activeElement) + step;
  items[Math.max(0, Math.min(index, items.length - 1))]?.focus();
}
