// The notices that show the outcome of a write outside its dialog. None disappears by itself.

import { h } from "./dom.js";
import { returnFocus } from "./focus.js";
import { sentence } from "./format.js";
import { button, notice } from "./widgets.js";

const outcomes = document.getElementById("outcomes");

/** Adds a notice, and returns it. */
export function announce(tone, content, ...buttons) {
  const dismiss = button("Dismiss", ({ detail: clicks }) => {
    element.remove();
    // A mouse user could not see where the focus went.
    if (clicks === 0) returnFocus();
  });
  const element = notice(tone, h("span", {}, content), buttons, dismiss);
  outcomes.append(element);
  return element;
}

export function dismissSuccesses() {
  for (const element of outcomes.querySelectorAll(".notice.good")) element.remove();
}

/** Says why a write failed, and whether it took effect. */
export function describeFailure(error) {
  const effect = error.isOutcomeUnknown
    ? "The change may have taken effect; check before you repeat it."
    : "Nothing was changed.";
  return `${sentence(error.message)} ${effect}`;
}
