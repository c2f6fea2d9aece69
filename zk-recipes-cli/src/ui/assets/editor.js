// The field in which a node's data is edited, as text or in hexadecimal.

import { areEqual, decodeText, encodeText, fromHex, isPlainText, toHex } from "./bytes.js";
import { h, patch } from "./dom.js";
import { sentence } from "./format.js";
import { Lines } from "./lines.js";
import { describeSize } from "./node.js";

const FORMATS = ["Text", "Hex"];
const INVALID_HEX = "the data must consist of pairs of hexadecimal digits, such as 00 ff";
const NOT_UTF8 = "these bytes are not UTF-8; to replace them with text, clear the field first";

export class Editor {
  element;
  #input = h("textarea.mono", { rows: 10, spellcheck: "false", "aria-label": "Data" });
  #size = h("span.muted", { id: "size" });
  #radios;
  #format;
  #lines;
  #loaded;

  constructor(bytes, prefersHex = false) {
    this.#radios = FORMATS.map((value) =>
      h("input", { type: "radio", name: "format", value, onchange: () => this.#switchTo(value) }),
    );
    const choices = this.#radios.map((radio) => h("label", {}, radio, radio.value));
    this.#input.oninput = () => this.#showSize();
    this.element = h(
      "div.editor",
      {},
      h("div.formats", { role: "radiogroup", "aria-label": "Format" }, choices),
      this.#input,
      h("div", { role: "status" }, this.#size),
    );
    this.load(bytes, prefersHex);
  }

  /** Replaces the input. Data with control characters, which would not show, opens in hex. */
  load(bytes, prefersHex = this.#format === "Hex") {
    this.#loaded = bytes;
    this.#show(bytes, prefersHex || !isPlainText(bytes) ? "Hex" : "Text");
  }

  get isText() {
    return this.#format === "Text";
  }

  /** Whether the input differs from the data that was loaded. */
  get isChanged() {
    const bytes = this.#parse();
    return !bytes || !areEqual(bytes, this.#loaded);
  }

  focus() {
    this.#input.focus();
  }

  /** Returns the data, or throws if the input is not valid. */
  bytes() {
    const bytes = this.#parse();
    if (!bytes) throw new Error(INVALID_HEX);
    return bytes;
  }

  #parse() {
    const { value } = this.#input;
    return this.isText ? encodeText(this.#lines.restore(value)) : fromHex(value);
  }

  #show(bytes, format) {
    this.#format = format;
    this.#lines = new Lines(format === "Hex" ? toHex(bytes) : decodeText(bytes));
    this.#input.value = this.#lines.value;
    this.#checkRadio();
    this.#showSize();
  }

  /** Shows the same bytes in another format, if that is possible. */
  #switchTo(format) {
    const bytes = this.#parse();
    if (bytes && (format === "Hex" || decodeText(bytes) !== null)) {
      this.#show(bytes, format);
    } else {
      this.#checkRadio();
      this.#showProblem(bytes ? NOT_UTF8 : INVALID_HEX);
    }
  }

  #checkRadio() {
    for (const radio of this.#radios) radio.checked = radio.value === this.#format;
  }

  #showSize() {
    const bytes = this.#parse();
    if (bytes) patch(this.#size, describeSize(bytes, this.isText));
    else this.#showProblem(INVALID_HEX);
  }

  #showProblem(message) {
    patch(this.#size, h("span.problem", {}, sentence(message)));
  }
}
