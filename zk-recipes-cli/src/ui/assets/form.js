// The dialog of a write. Each one has its own elements, so a late reply cannot reach another.

import { post } from "./api.js";
import { h } from "./dom.js";
import { focusWhenShown, returnFocus } from "./focus.js";
import { showPath } from "./format.js";
import { announce, describeFailure, dismissSuccesses } from "./outcomes.js";
import { requestRefresh, selectedPath } from "./route.js";
import { button, notice } from "./widgets.js";

/** The status of a write to a node that is no longer the one that the user saw. */
const NODE_CHANGED = 412;
const PENDING = "Waiting for the reply. Closing the dialog does not cancel the change.";

/** The forms that are open, or that a notice can reopen. */
const forms = new Set();
addEventListener("beforeunload", (event) => {
  if ([...forms].some((form) => form.isUnfinished)) event.preventDefault();
});

/** The first click of a double click can put a button under the second. */
function ignoreRepeatedClick(event) {
  if (event.detail > 1 && event.target.closest("button")) {
    event.preventDefault();
    event.stopPropagation();
  }
}

export class Form {
  #title;
  /** The URL and the node of the page that opened the form. */
  #url = location.href;
  #path = selectedPath();
  #dialog;
  #fields;
  #message = h("div.stack", { role: "alert", tabindex: -1 });
  #cancel = button("Cancel", () => this.#dialog.close(), { id: "cancel" });
  #submit;
  /** What the page says once the dialog is closed, if a write is pending or may have applied. */
  #caveat = null;
  #notice = null;
  #isPending = false;
  #hasInput;

  static {
    // A browser may refuse to cancel the event of a second Escape, but not the key itself. The key
    // does not reach the dialog while the focus is outside it.
    addEventListener("keydown", (event) => {
      if (event.key !== "Escape" || event.isComposing) return;
      [...forms].find((form) => form.#dialog.open)?.#onEscape(event);
    });
  }

  /**
   * Opens a form that stays open, with its input, until `finish` is called.
   * `hasInput` tells whether the user has typed anything.
   */
  constructor(title, fields, verb, submit, hasInput = () => false) {
    this.#title = title;
    this.#hasInput = hasInput;
    this.#fields = h("fieldset.stack", {}, fields);
    this.#submit = h("button.primary", { type: "submit" }, verb);
    const onsubmit = (event) => {
      event.preventDefault();
      this.#run(submit);
    };
    const actions = h("div.actions", {}, this.#cancel, this.#submit);
    this.#dialog = h(
      "dialog",
      { "aria-label": title, onclose: () => this.#onClose() },
      h("h3", {}, title),
      h("form.stack", { onsubmit }, this.#fields, this.#message, actions),
    );
    this.#dialog.addEventListener("click", ignoreRepeatedClick, { capture: true });
    this.#dialog.addEventListener("cancel", (event) => this.#onEscape(event));
    dismissSuccesses();
    this.#open();
  }

  /** Whether leaving the page would lose input, or the reply to a write. */
  get isUnfinished() {
    const isReachable = this.#dialog.open || this.#notice?.isConnected;
    return this.#isPending || Boolean(isReachable && this.#hasInput());
  }

  /** Whether an earlier attempt ended with an unknown outcome. */
  get mayHaveWritten() {
    return this.#caveat !== null;
  }

  /**
   * Shows `content` with a button for each of the `choices`, which are pairs of label and action.
   * They take the place of the submit button, unless `maySubmit` is set.
   */
  ask(content, choices, { maySubmit = false } = {}) {
    const choice = ([label, action]) => button(label, () => this.#run(action));
    const buttons = choices.length > 0 && h("div.choices", {}, choices.map(choice));
    this.#showMessage(notice("warn", content, buttons));
    this.#submit.disabled = !maySubmit;
  }

  /** Returns the result of `promise`. Until then, shows `text` and accepts no input. */
  async waitFor(promise, text) {
    this.#showMessage(notice("info", text));
    this.#setDisabled(true);
    try {
      return await promise;
    } finally {
      this.#message.replaceChildren();
      this.#setDisabled(false);
    }
  }

  /**
   * Sends `write`, and shows its outcome. Success calls `finish` with `success` and `next`.
   * If the node has changed, `onConflict` can `ask` what to do.
   */
  async send(write, { success, next, onSuccess, onConflict }) {
    if (selectedPath() !== this.#path) {
      const path = showPath(this.#path);
      throw new Error(`the page no longer shows ${path}; go back to it, and try again`);
    }
    const earlierCaveat = this.#caveat;
    this.#caveat = "Waiting for the reply.";
    this.#setPending(true);
    let failure = null;
    try {
      await post("write", write);
    } catch (error) {
      failure = error;
    }
    this.#setPending(false);
    requestRefresh();
    if (!failure) {
      onSuccess?.();
      return this.finish(success, next);
    }
    const text = describeFailure(failure);
    this.#caveat = failure.isOutcomeUnknown ? text : earlierCaveat;
    this.#showMessage(notice("bad", text));
    if (!this.#dialog.open) this.#announce("bad", text);
    if (failure.status === NODE_CHANGED) await onConflict();
  }

  /**
   * Closes the form with a notice. Unless the user has moved on, goes to `next.url`, and focuses
   * what `next.findFocus` returns there.
   */
  finish(text, next) {
    const wasOpen = this.#dialog.open;
    this.#caveat = null;
    this.#dialog.close();
    if (next && wasOpen) {
      location.assign(next.url);
      focusWhenShown(next.findFocus);
    }
    this.#notice?.remove();
    forms.delete(this);
    announce("good", text);
  }

  async #run(action) {
    this.#message.replaceChildren();
    this.#submit.disabled = false;
    try {
      await action();
    } catch (error) {
      this.#showMessage(notice("bad", describeFailure({ message: error.message })));
    }
  }

  #setPending(isPending) {
    this.#isPending = isPending;
    if (isPending) this.#showMessage(notice("info", PENDING));
    this.#setDisabled(isPending);
    this.#cancel.textContent = isPending ? "Close" : "Cancel";
  }

  #setDisabled(isDisabled) {
    this.#fields.disabled = isDisabled;
    this.#submit.disabled = isDisabled;
  }

  #showMessage(element) {
    this.#message.replaceChildren(element);
    // This scrolls to the message, and keeps a repeated Enter from answering it.
    this.#message.focus();
  }

  #open() {
    this.#notice?.remove();
    forms.add(this);
    document.body.append(this.#dialog);
    this.#dialog.showModal();
  }

  #onEscape(event) {
    // With a caveat, the page keeps the input behind a notice.
    if (!event.cancelable || this.#caveat || !this.#hasInput()) return;
    event.preventDefault();
    if (confirm("Discard your input?")) this.#dialog.close();
  }

  #onClose() {
    this.#dialog.remove();
    returnFocus();
    if (this.#caveat) this.#announce(this.#isPending ? "info" : "bad", this.#caveat);
    else forms.delete(this);
  }

  #announce(tone, text) {
    const reopen = () => {
      location.assign(this.#url);
      this.#open();
    };
    this.#notice?.remove();
    const content = [h("strong", {}, this.#title), " – ", text];
    this.#notice = announce(tone, content, button("Reopen", reopen));
  }
}
