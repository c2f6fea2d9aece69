// Formatting of untrusted text, numbers and times.

const INVISIBLE = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;
/** The spaces at either end of a name, and those that a browser would collapse into one. */
const HIDDEN_SPACES = /(?<=^|\/)\s+|\s+(?=\/|$)|\s{2,}/gu;

const escape = (char) => `\\u{${char.codePointAt(0).toString(16)}}`;

/** Escapes control, bidirectional and zero-width characters, which could disguise a name. */
export function visible(text, keep = "") {
  return text.replace(INVISIBLE, (char) => (keep.includes(char) ? char : escape(char)));
}

/** Escapes the spaces in a path or name that would make it look like another one. */
export function showPath(path) {
  return path.replace(HIDDEN_SPACES, (spaces) => [...spaces].map(escape).join(""));
}

/** Counts the characters that `visible` escapes, other than those in `keep`. */
export function countInvisible(text, keep) {
  return (text.match(INVISIBLE) ?? []).filter((char) => !keep.includes(char)).length;
}

/** Turns an error message into a sentence. The name of the command stays in lowercase. */
export const sentence = (message) => `${message.replace(/^(?!zk )./, (c) => c.toUpperCase())}.`;

export function number(value, digits = 0) {
  return value?.toLocaleString("en-US", { maximumFractionDigits: digits }) ?? "–";
}

export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

export function duration(ms) {
  const seconds = Math.floor(ms / 1000);
  const [minutes, hours, days] = [60, 3600, 86400].map((unit) => Math.floor(seconds / unit));
  if (days > 0) return `${days} d ${hours % 24} h`;
  if (hours > 0) return `${hours} h ${minutes % 60} min`;
  return minutes > 0 ? `${minutes} min ${seconds % 60} s` : `${seconds} s`;
}

function nameDenied({ denied, denied_paths: paths }) {
  const others = denied > paths.length ? ` and ${number(denied - paths.length)} more` : "";
  return paths.map(showPath).join(", ") + others;
}

export function scanSummary(scan) {
  const { nodes, previous_nodes: total, denied, too_large: tooLarge } = scan;
  return [
    scan.is_finished
      ? `Scanned ${count(nodes, "node")}.`
      : `Scanned ${count(nodes, "node")} ${total ? `of about ${number(total)}` : "so far"}.`,
    denied > 0 ? ` Skipped ${count(denied, "unreadable path")} (NoAuth): ${nameDenied(scan)}.` : "",
    tooLarge > 0 ? ` Skipped ${count(tooLarge, "path")} because of size limits.` : "",
  ].join("");
}
