// Who can reach what, as in `mesh access`. The list is loaded on request, because every proxy has to compute it.

// @ts-expect-error The node serves this file of http/page beside the others.
import { api, byId, element, list, row, setRichText, setState, setText } from "./dom.js";
import { count, names, plural } from "./format.js";

/**
 * @typedef {{ kind: string, place?: string, set?: string }} Rule
 * @typedef {Record<"who" | "via" | "agent" | "target", string> & Record<"needs" | "only_at" | "not_at", string[]> & { rules: Rule[] }} Row
 * @typedef {{ rows: Row[], notes: { text: string }[], coverage: { missing: { proxy: string, why: string }[] } }} AccessList
 */

/** The number of rows that are shown at first, and that each click adds. */
const ROWS = { first: 10, more: 200 };
const TIMEOUT_MS = 30000;

/** @type {Row[]} */
let rows = [];
let shown = ROWS.first;
let query = "";
let loadedAt = "";
let requests = 0;
/** @type {number | undefined} */
let configLoads;

/** @param {Row} access */
function createRow(access) {
  const tr = row(byId("access-rows"));
  const rules = access.rules.map(({ kind, place, set }) => (place ?? kind) + (set ? ` (${set})` : ""));
  const texts = [access.who, access.via, access.agent, access.target, access.needs.join(" and "), rules.join(", ")];
  for (const [index, text] of texts.entries()) setText(tr.children[index], text);
  if (access.not_at.length) {
    const differs = tr.children[0].appendChild(element("div"));
    setState(differs, "bad", `at ${names(access.only_at)}; not at ${names(access.not_at)}`);
  }
  return tr;
}

/** @param {string} [status] */
function showRows(status) {
  byId("access-rows").replaceChildren(...rows.slice(0, shown).map(createRow));
  byId("more-access").hidden = rows.length <= shown;
  const part = rows.length > shown ? `${count(shown)} of ` : "";
  setText(byId("access-shown"), status ?? `${part}${plural(rows.length, "row", "rows")}, as of ${loadedAt}`);
}

async function load() {
  const request = ++requests;
  setText(byId("access-shown"), "Loading");
  /** @type {AccessList} */
  let found = { rows: [], notes: [], coverage: { missing: [] } };
  let failure;
  try {
    const response = await fetch(api(`mesh/access-list?${query}`), { signal: AbortSignal.timeout(TIMEOUT_MS) });
    const body = await response.json();
    if (!response.ok) throw new Error(body.error);
    found = body;
  } catch (error) {
    failure = `Cannot load the list: ${error instanceof Error ? error.message : error}`;
  }
  if (request !== requests) return;
  rows = found.rows;
  loadedAt = new Date().toLocaleTimeString();
  showRows(failure);
  const missing = found.coverage.missing.map(({ proxy, why }) => `Incomplete: ${proxy} is missing, because ${why}`);
  list(byId("access-missing"), missing, String, () => element("li", { "data-state": "bad" }), setText);
  const notes = found.notes.map(({ text }) => `Note: ${text}`);
  list(byId("access-notes"), notes, String, () => element("li"), setRichText);
}

/**
 * Loads the list at first, and after each reload of this proxy's config.
 * @param {{ status: { config_loads?: number } }} fleet
 */
export function showAccess({ status }) {
  if (requests > 0 && status.config_loads === configLoads) return;
  configLoads = status.config_loads;
  load();
}

/** Handles the form, and the button that shows more rows. */
export function listenForAccess() {
  const form = byId("access-form");
  form.addEventListener("submit", (/** @type {Event} */ event) => {
    event.preventDefault();
    const fields = ["who", "agent", "site"].map((name) => [name, form.elements[name].value.trim()]);
    query = String(new URLSearchParams(fields.filter(([, value]) => value)));
    shown = ROWS.first;
    load();
  });
  byId("more-access").addEventListener("click", () => {
    shown += ROWS.more;
    showRows();
  });
}
