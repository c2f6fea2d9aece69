// What a text area would damage: it turns every line ending into a line feed, and lets the user
// move or delete a byte order mark without seeing it.

const BYTE_ORDER_MARKS = /^\ufeff*/;
const ENDING = /\r\n|\r|\n/g;

/** A text that is being edited in a text area. */
export class Lines {
  /** The text as the text area must get it. */
  value;
  #mark;
  #endings;

  constructor(text) {
    this.#mark = text.match(BYTE_ORDER_MARKS)[0];
    this.#endings = text.match(ENDING) ?? ["\n"];
    this.value = text.slice(this.#mark.length).replace(ENDING, "\n");
  }

  /** Returns the text area's `edited` value with the line endings and the byte order mark. */
  restore(edited) {
    if (edited === "" && this.value !== "") return "";
    const isUniform = new Set(this.#endings).size === 1;
    const text = isUniform ? edited.replaceAll("\n", this.#endings[0]) : this.#restoreMixed(edited);
    // Pasted text may bring a mark of its own.
    return this.#mark ? text.replace(BYTE_ORDER_MARKS, this.#mark) : text;
  }

  #restoreMixed(edited) {
    const lines = edited.split("\n");
    const origins = findOrigins(this.value.split("\n"), lines);
    const last = lines.pop();
    let ending = this.#endings[0];
    const withEnding = (line, index) => {
      ending = this.#endings[origins[index]] ?? ending;
      return line + ending;
    };
    return lines.map(withEnding).join("") + last;
  }
}

/**
 * Returns, for each line in `after`, the index of the line in `before` that it is or replaces, or
 * `null` if it was added. Between the first and the last change, unique lines serve as anchors.
 */
function findOrigins(before, after) {
  const shorter = Math.min(before.length, after.length);
  let prefix = 0;
  while (prefix < shorter && before[prefix] === after[prefix]) prefix += 1;
  let suffix = 0;
  while (prefix + suffix < shorter && before.at(-1 - suffix) === after.at(-1 - suffix)) suffix += 1;
  const [uniqueBefore, uniqueAfter] = [before, after].map(indexUnique);
  let origin = prefix - 1;
  return after.map((line, index) => {
    if (index < prefix) return index;
    if (index >= after.length - suffix) return index + before.length - after.length;
    const anchor = uniqueAfter.get(line) === index ? uniqueBefore.get(line) : null;
    origin = anchor ?? origin + 1;
    return origin < before.length - suffix ? origin : null;
  });
}

/** Maps each line to its index, or to `null` if it is repeated. */
function indexUnique(lines) {
  const indexes = new Map();
  lines.forEach((line, index) => indexes.set(line, indexes.has(line) ? null : index));
  return indexes;
}
