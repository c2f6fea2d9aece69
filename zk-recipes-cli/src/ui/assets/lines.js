// What a text area would damage: it turns every line ending into a line feed, and lets the user
// move or delete a byte order mark without seeing it.

const BYTE_ORDER_MARK = "\ufeff";
const ENDING = /\r\n|\r|\n/g;

const countBreaks = (text) => text.split("\n").length - 1;

/** Follows the edits in a text area, and remembers how each of its lines ends. */
export class Lines {
  /** The value of the text area. */
  value;
  #mark;
  #endings;
  /** The ending of new lines, which is that of the original's first line. */
  #newEnding;

  constructor(text) {
    this.#mark = text.startsWith(BYTE_ORDER_MARK) ? BYTE_ORDER_MARK : "";
    this.value = text.slice(this.#mark.length).replace(ENDING, "\n");
    this.#endings = text.match(ENDING) ?? [];
    this.#newEnding = this.#endings[0] ?? "\n";
  }

  /** Takes the text area's `value` after one edit, which replaces a single range. */
  update(value) {
    const old = this.value;
    const shorter = Math.min(old.length, value.length);
    let prefix = 0;
    while (prefix < shorter && old[prefix] === value[prefix]) prefix += 1;
    let suffix = 0;
    while (prefix + suffix < shorter && old.at(-1 - suffix) === value.at(-1 - suffix)) suffix += 1;
    const start = countBreaks(old.slice(0, prefix));
    const removed = countBreaks(old.slice(prefix, old.length - suffix));
    const added = countBreaks(value.slice(prefix, value.length - suffix));
    this.value = value;
    this.#endings = [
      ...this.#endings.slice(0, start),
      ...Array(added).fill(this.#newEnding),
      ...this.#endings.slice(start + removed),
    ];
  }

  /** Returns the text with its line endings and, unless it is empty, its byte order mark. */
  toString() {
    if (this.value === "") return "";
    let line = 0;
    return this.#mark + this.value.replaceAll("\n", () => this.#endings[line++]);
  }
}
