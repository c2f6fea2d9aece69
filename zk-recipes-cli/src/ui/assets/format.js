// Formatting of untrusted text, numbers and bytes.

const INVISIBLE = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;

/** Escapes control, bidirectional and zero-width characters, which could disguise a name. */
export function visible(text, keep = "") {
  const escape = (char) => `\\u{${char.codePointAt(0).toString(16)}}`;
  return text.replace(INVISIBLE, (char) => (keep.includes(char) ? char : escape(char)));
}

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

export const parentPath = (path) => path.slice(0, path.lastIndexOf("/")) || "/";

export const childPath = (path, name) => `${path === "/" ? "" : path}/${name}`;

export const fromBase64 = (text) => Uint8Array.from(atob(text), (char) => char.charCodeAt(0));

export const toBase64 = (bytes) => btoa(Array.from(bytes, (b) => String.fromCharCode(b)).join(""));

export const toHex = (bytes) => Array.from(bytes, (b) => b.toString(16).padStart(2, "0")).join(" ");

export function fromHex(text) {
  const digits = text.replace(/\s/g, "");
  if (/[^0-9a-f]/i.test(digits) || digits.length % 2 !== 0) {
    throw new Error("the data must consist of pairs of hexadecimal digits");
  }
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}

/** Returns `null` if `bytes` is not UTF-8. */
export function decodeText(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

/** Indents JSON token by token, because parsing would round 64-bit numbers. `null` if invalid. */
export function indentJson(text) {
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  const MAX_INDENT = 32;
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, MAX_INDENT))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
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

export function hexDump(bytes) {
  const printable = (byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : ".");
  const lines = [];
  for (let offset = 0; offset < bytes.length; offset += 16) {
    const row = bytes.subarray(offset, offset + 16);
    const address = offset.toString(16).padStart(8, "0");
    lines.push(`${address}  ${toHex(row).padEnd(47)}  ${Array.from(row, printable).join("")}`);
  }
  return lines.join("\n");
}
