// Who can reach what, as in `mesh access`.

// @ts-expect-error The node serves this file of http/page beside the others.
import { api, byId, element, list, row, setRichText, setState, setText } from "./dom.js";
import { count, names, plural } from "./format.js";
import { refresher } from "./refresh.js";

/**
 * @typedef {{ kind: string, place?: string, set?: string }} Rule
 * @typedef {Record<"who" | "via" | "agent" | "target", string> & Record<"needs" | "only_at" | "not_at", string[]> & { rules: Rule[] }} Row
 * @typedef {{ rows: Row[], notes: { text: string }[], unknown_agent?: string, coverage: { missing: { proxy: string, why: string }[] } }} AccessList
 */

/** The number of rows that are shown at first, and that each click adds. */
const ROWS = { first: 10, more: 200 };
const TIMEOUT_MS = 30000;

/** @type {AccessList} */
const EMPTY = { rows: [], notes: [], coverage: { missing: [] } };

let found = EMPTY;
/** How often the user has asked for more rows of this query. */
let clicks = 0;
let query = "";
let requests = 0;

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

/** @param {string} [failure] */
function showRows(failure) {
  const { rows, unknown_agent: unknownAgent } = found;
  // The rows for an unknown agent are no answer to a mistyped name. They are of use before an agent is installed.
  const shown = (unknownAgent ? 0 : ROWS.first) + clicks * ROWS.more;
  const isWithheld = shown === 0;
  list(byId("access-rows"), rows.slice(0, shown), JSON.stringify, createRow, () => {});
  byId("access-rows").parentElement.hidden = isWithheld;
  byId("access-notes").hidden = isWithheld;
  byId("more-access").hidden = rows.length <= shown;
  setText(byId("more-access"), isWithheld ? "Show what would apply to a new agent of this name" : "Show more");
  const part = rows.length > shown ? `${count(shown)} of ` : "";
  setText(byId("access-shown"), failure ?? (isWithheld ? "No such agent" : `${part}${plural(rows.length, "row", "rows")}`));
}

async function load() {
  const request = ++requests;
  let answer = EMPTY;
  let failure;
  try {
    const response = await fetch(api(`mesh/access-list?${query}`), { signal: AbortSignal.timeout(TIMEOUT_MS) });
    const body = await response.json();
    if (!response.ok) throw new Error(body.error);
    answer = body;
  } catch (error) {
    failure = `Cannot load the list: ${error instanceof Error ? error.message : error}`;
  }
  if (request !== requests) return;

  found = answer;
  showRows(failure);
  // The time is outside the live region, because it changes with each load.
  setText(byId("access-time"), failure ? "" : `, as of ${new Date().toLocaleTimeString()}`);
  const warnings = found.coverage.missing.map(({ proxy, why }) => `Incomplete: ${proxy} is missing, because ${why}`);
  if (found.unknown_agent) warnings.unshift(`No agent ${found.unknown_agent} is known: check the name in the list of agents`);
  list(byId("access-warnings"), warnings, String, () => element("li", { "data-state": "bad" }), setText);
  const notes = found.notes.map(({ text }) => `Note: ${text}`);
  list(byId("access-notes"), notes, String, () => element("li"), setRichText);
}

/** Loads the list at first, and keeps it current. */
export const showAccess = refresher(load);

/** Handles the form, and the button that shows more rows. */
export function listenForAccess() {
  const form = byId("access-form");
  form.addEventListener("submit", (/** @type {Event} */ event) => {
    event.preventDefault();
    const fields = ["who", "agent", "site"].map((name) => [name, form.elements[name].value.trim()]);
    query = String(new URLSearchParams(fields.filter(([, value]) => value)));
    clicks = 0;
    setText(byId("access-shown"), "Loading");
    setText(byId("access-time"), "");
    load();
  });
  byId("more-access").addEventListener("click", () => {
    clicks += 1;
    showRows();
  });
}
