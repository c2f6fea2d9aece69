// Conversions between a node's data and base64, hex, text and JSON.

const BYTES_PER_LINE = 16;
const MAX_JSON_INDENT = 32;

export const fromBase64 = (text) => Uint8Array.from(atob(text), (char) => char.charCodeAt(0));

export const toBase64 = (bytes) => btoa(Array.from(bytes, (b) => String.fromCharCode(b)).join(""));

export const areEqual = (a, b) => a.length === b.length && a.every((byte, i) => byte === b[i]);

const hexPairs = (bytes) => Array.from(bytes, (b) => b.toString(16).padStart(2, "0")).join(" ");

function toLines(bytes, formatLine) {
  const lines = [];
  for (let offset = 0; offset < bytes.length; offset += BYTES_PER_LINE) {
    lines.push(formatLine(bytes.subarray(offset, offset + BYTES_PER_LINE), offset));
  }
  return lines.join("\n");
}

export const toHex = (bytes) => toLines(bytes, hexPairs);

export function hexDump(bytes) {
  const printable = (byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : ".");
  return toLines(bytes, (line, offset) => {
    const address = offset.toString(16).padStart(8, "0");
    return `${address}  ${hexPairs(line).padEnd(47)}  ${Array.from(line, printable).join("")}`;
  });
}

/** Returns `null` unless `text` consists of pairs of hexadecimal digits and white space. */
export function fromHex(text) {
  const PAIR = /[0-9a-f]{2}/gi;
  if (text.replace(PAIR, "").trim() !== "") return null;
  return Uint8Array.from(text.match(PAIR) ?? [], (pair) => parseInt(pair, 16));
}

export const encodeText = (text) => new TextEncoder().encode(text);

/** Returns `null` if `bytes` is not UTF-8. A byte order mark is kept. */
export function decodeText(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

/** Whether `bytes` is UTF-8 without control characters, other than tabs and line breaks. */
export function isPlainText(bytes) {
  const text = decodeText(bytes);
  return text !== null && !/(?![\t\n\r])\p{Cc}/u.test(text);
}

/** Decodes UTF-8 without its byte order mark, and throws unless it is JSON. */
function decodeJson(bytes) {
  const text = new TextDecoder("utf-8", { fatal: true }).decode(bytes);
  JSON.parse(text);
  return text;
}

/** Returns why `bytes` is not JSON, or `null` if it is. */
export function jsonError(bytes) {
  try {
    decodeJson(bytes);
    return null;
  } catch (error) {
    return error.message;
  }
}

/** Indents valid JSON token by token, because parsing would round 64-bit numbers. */
export function indentJson(bytes) {
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, MAX_JSON_INDENT))}`;
  return decodeJson(bytes).replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") {
      depth += 1;
      return token + newline();
    }
    if (token === "}" || token === "]") {
      depth -= 1;
      return newline() + token;
    }
    if (token === ",") return token + newline();
    return token === ":" ? ": " : token.trim();
  });
}
