// Entries and bodies as text and elements. Recorded data only ever becomes text nodes.

import { element } from "./dom.js";

/** The longest JSON text that is indented and coloured, in characters. */
const JSON_CHARS_MAX = 200_000;

/** The deepest indentation, in levels. */
const INDENT_MAX = 32;

/** The part of a binary body that is shown, in bytes. */
const HEX_BYTES_MAX = 4096;

export const span = (style, ...children) => element("span", { class: style }, ...children);

export const clock = (entry) => new Date(entry.start).toTimeString().slice(0, 8);

export function size(bytes) {
  const unit = Math.min(3, Math.floor(Math.log2(bytes || 1) / 10));
  return `${(bytes / 1024 ** unit).toFixed(unit ? 1 : 0)} ${["B", "KiB", "MiB", "GiB"][unit]}`;
}

export function duration(entry) {
  if (entry.duration === null) return "open";
  const ms = entry.duration / 1e6;
  return ms < 1000 ? `${ms.toFixed(ms < 10 ? 1 : 0)} ms` : `${(ms / 1000).toFixed(1)} s`;
}

export const title = ({ request, service }) => [element("b", {}, request?.method ?? "TCP"), ` ${request?.uri ?? service}`];

export const route = ({ direction, service }) => (direction === "outgoing" ? `→ ${service}` : span("incoming", `← ${service}, ${direction}`));

/** Returns the style and the short text of an entry's result. */
export function outcome({ error, response, duration }) {
  if (error) return ["bad", "ERR"];
  if (!response) return ["plain", duration === null ? "…" : "END"];
  const grpc = Number(response.trailers["grpc-status"] ?? response.headers["grpc-status"]);
  if (grpc) return ["bad", "gRPC"];
  return [{ 2: "good", 4: "some", 5: "bad" }[response.status[0]] ?? "plain", response.status_code];
}

export const pairs = (headers) => Object.entries(headers).flatMap(([name, values]) => values.map((value) => [name, value]));

export const headerLines = (headers) => pairs(headers).map((pair) => pair.join(": ")).join("\n");

/** Indents JSON token by token, because parsed numbers lose digits. Returns other text unchanged. */
export function pretty(text) {
  if (text.length > JSON_CHARS_MAX) return text;
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  const nodes = new DocumentFragment();
  const tokens = text.match(/"(?:[^"\\]|\\.)*"|\{\}|\[\]|[{}[\],:]|[^\s{}[\],:]+/g);
  let depth = 0;
  const newline = (change) => `\n${"  ".repeat(Math.min(INDENT_MAX, (depth += change)))}`;
  tokens.forEach((token, index) => {
    if (token === "{" || token === "[") nodes.append(token + newline(1));
    else if (token === "}" || token === "]") nodes.append(newline(-1) + token);
    else if (token === ",") nodes.append(token + newline(0));
    else if (token === ":") nodes.append(": ");
    else if (tokens[index + 1] === ":") nodes.append(span("key", token));
    else nodes.append(span(token[0] === '"' ? "string" : "literal", token));
  });
  return nodes;
}

export function hexDump(base64) {
  const bytes = atob(base64);
  const hex = (number, digits) => number.toString(16).padStart(digits, "0");
  const lines = [];
  for (let at = 0; at < Math.min(bytes.length, HEX_BYTES_MAX); at += 16) {
    const part = bytes.slice(at, at + 16);
    const codes = [...part].map((byte) => hex(byte.charCodeAt(0), 2)).join(" ");
    lines.push(`${hex(at, 4)}  ${codes.padEnd(47)}  ${part.replace(/[^ -~]/g, ".")}`);
  }
  if (bytes.length > HEX_BYTES_MAX) lines.push(`… and ${size(bytes.length - HEX_BYTES_MAX)} more in the HAR export`);
  return lines.join("\n");
}
