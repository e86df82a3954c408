// The dialog that changes a request before its replay.

import { byId } from "./dom.js";
import { headerLines } from "./format.js";

/** Opens the dialog. `replay` sends the changes, and throws if they are rejected. */
export function openEditor({ id, request }, replay) {
  const { verb, uri, headers, text } = byId("draft").elements;
  verb.value = request.method;
  uri.value = request.uri;
  headers.value = headerLines(request.headers);
  text.value = request.text_cut ? "" : request.text;
  text.placeholder = request.text === null || request.text_cut ? "The body is binary or too large. Text here replaces it." : "";
  // Unchanged parts are not sent, because a text field does not keep every byte.
  const before = new Map([uri, headers, text].map((field) => [field, field.value]));
  const changed = (field, parse = String) => (field.value === before.get(field) ? undefined : parse(field.value));
  byId("rejection").textContent = "";
  byId("cancel").onclick = () => byId("editor").close();
  byId("draft").onsubmit = async (event) => {
    event.preventDefault();
    try {
      await replay({ id, method: verb.value.trim(), uri: changed(uri), headers: changed(headers, parseHeaders), text: changed(text) });
      byId("editor").close();
    } catch (error) {
      byId("rejection").textContent = error.message;
    }
  };
  byId("editor").showModal();
}

function parseHeaders(text) {
  const headers = Object.create(null);
  text.split("\n").forEach((line, index) => {
    const [, name, value] = line.match(/^([^:]+):(.*)$/) ?? [];
    if (name) (headers[name.trim().toLowerCase()] ??= []).push(value.trim());
    else if (line.trim()) throw new Error(`headers, line ${index + 1}: expected "name: value"`);
  });
  return headers;
}
