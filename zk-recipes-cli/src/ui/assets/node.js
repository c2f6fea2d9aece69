// Reading a node, and showing its data.

import { get } from "./api.js";
import { decodeText, fromBase64, hexDump, indentJson, isPlainText, jsonError } from "./bytes.js";
import { h } from "./dom.js";
import { count, countInvisible, visible } from "./format.js";
import { note } from "./widgets.js";

/** The `ephemeralOwner` of a persistent node. */
export const NO_SESSION = "0x0";

const MAX_HEX_BYTES = 64 * 1024;
const FORMATTERS = {
  JSON: indentJson,
  Text: (bytes) => new TextDecoder().decode(bytes).replaceAll("\r\n", "\n"),
  Hex: (bytes) => hexDump(bytes.subarray(0, MAX_HEX_BYTES)),
};

/**
 * Returns a node's `path`, `bytes`, `stat` and `acl`. The parts that are denied are `null`.
 * The reply may be a second old, unless it must be `fresh`.
 */
export async function readNode(path, { fresh = false } = {}) {
  const { data, stat, acl } = await get("node", { path, fresh });
  return { path, bytes: data === null ? null : fromBase64(data), stat, acl };
}

/** Returns the names of the formats in which `bytes` can be shown. */
export function formatsOf(bytes) {
  if (decodeText(bytes) === null) return ["Hex"];
  return jsonError(bytes) ? ["Text", "Hex"] : ["JSON", "Text", "Hex"];
}

/** Gives the size of `bytes`. If they are shown `asText`, also names what cannot be seen. */
export function describeSize(bytes, asText = isPlainText(bytes)) {
  const text = asText ? decodeText(bytes) : "";
  const hasMark = text.startsWith("\ufeff");
  const endings = new Set(text.match(/\r\n|\r|\n/g));
  const invisible = countInvisible(text.slice(hasMark ? 1 : 0), "\t\n\r");
  const facts = [
    count(bytes.length, "byte"),
    hasMark && "byte order mark",
    endings.size > 1 ? "mixed line endings" : endings.has("\r\n") && "CRLF line endings",
    invisible > 0 && count(invisible, "invisible character"),
  ];
  return facts.filter(Boolean).join(", ");
}

export function showData(bytes, format = isPlainText(bytes) ? "Text" : "Hex") {
  if (bytes.length === 0) return note("This node has no data.");
  const isCut = format === "Hex" && bytes.length > MAX_HEX_BYTES;
  return [
    h("pre", { tabindex: 0 }, new Text(visible(FORMATTERS[format](bytes), "\n\t"))),
    isCut && note(`Showing the first ${count(MAX_HEX_BYTES, "byte")}.`),
  ];
}
