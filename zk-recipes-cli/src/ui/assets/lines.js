// What a text area would damage: it turns every line ending into a line feed, and lets the user
// move or delete a byte order mark without seeing it.

const BYTE_ORDER_MARK = "\ufeff";
const ENDING = /\r\n|\r|\n/g;

/** A text that is being edited in a text area. */
export class Lines {
  /** The text as the text area must get it. */
  value;
  #mark;
  #endings;

  constructor(text) {
    this.#mark = text.startsWith(BYTE_ORDER_MARK) ? BYTE_ORDER_MARK : "";
    this.#endings = text.match(ENDING) ?? ["\n"];
    this.value = text.slice(this.#mark.length).replace(ENDING, "\n");
  }

  /** Returns the text area's `edited` value with the line endings and the byte order mark. */
  restore(edited) {
    if (edited === "" && this.value !== "") return "";
    const isUniform = new Set(this.#endings).size === 1;
    const text = isUniform ? edited.replaceAll("\n", this.#endings[0]) : this.#restoreMixed(edited);
    return this.#mark + text;
  }

  /** Ends each line like the nearest equal line of the original, or like the one it replaces. */
  #restoreMixed(edited) {
    const originals = this.value.split("\n");
    const lines = edited.split("\n");
    const last = lines.pop();
    const known = new Set(originals);
    let expected = 0;
    const withEnding = (line) => {
      const index = known.has(line) ? nearestIndex(originals, line, expected) : expected;
      expected = index + 1;
      return line + (this.#endings[index] ?? this.#endings.at(-1));
    };
    return lines.map(withEnding).join("") + last;
  }
}

/** Returns the index of `item` that is closest to `start`. `items` must contain it. */
function nearestIndex(items, item, start) {
  for (let distance = 0; ; distance += 1) {
    if (items[start - distance] === item) return start - distance;
    if (items[start + distance] === item) return start + distance;
  }
}
