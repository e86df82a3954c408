// The sites of a proxy, those with a problem first.

// @ts-expect-error The node serves this file of http/page beside the others.
import { byId, element, list, row, setState, setText } from "./dom.js";
import { count, latency } from "./format.js";

/**
 * @typedef {{ healthy: number, unhealthy: number, remote: number }} Agents
 * @typedef {object} Site
 * @property {string} site
 * @property {string} destination
 * @property {keyof typeof STATES} state
 * @property {Agents | null} agents
 * @property {number} requests
 * @property {number} failed
 * @property {number | null} mean_seconds
 */

/** The number of sites that are shown by default. */
const SITES_SHOWN = 8;

const STATES = {
  unavailable: ["bad", "unavailable"],
  failing: ["bad", "failing"],
  degraded: ["some", "degraded"],
  ok: ["good", "ok"],
};

let all = false;

/** @param {Agents | null} agents */
function agentsText(agents) {
  if (!agents) return "";
  const usable = agents.healthy + agents.remote;
  return agents.unhealthy ? `${count(usable)} of ${count(usable + agents.unhealthy)}` : count(usable);
}

function createRow() {
  const tr = row(byId("site-rows"));
  tr.children[0].append(element("div"), element("small"));
  tr.children[1].append(element("span"));
  return tr;
}

/**
 * @param {HTMLElement} tr
 * @param {Site} site
 */
function updateRow(tr, site) {
  const cells = tr.children;
  const [kind, state] = STATES[site.state];
  setText(cells[0].firstChild, site.site);
  setText(cells[0].lastChild, site.destination);
  setState(cells[1].firstChild, kind, state);
  setText(cells[2], agentsText(site.agents));
  setText(cells[3], site.requests ? `${count(site.failed)} of ${count(site.requests)}` : "");
  setText(cells[4], site.mean_seconds === null ? "" : latency(site.mean_seconds));
}

/**
 * Shows the sites, if the proxy has any.
 * @param {{ sites: { sites: Site[], count: number } }} fleet
 */
export function showSites({ sites: { sites, count: total } }) {
  byId("sites").hidden = total === 0;
  const more = byId("all-sites");
  more.hidden = sites.length <= SITES_SHOWN;
  const longer = total > sites.length ? `Show ${sites.length} of ${count(total)}` : `Show all ${total}`;
  setText(more, all ? "Show fewer" : longer);
  const key = (/** @type {Site} */ site) => site.site;
  list(byId("site-rows"), all ? sites : sites.slice(0, SITES_SHOWN), key, createRow, updateRow);
}

/**
 * Handles the button that shows all sites.
 * @param {() => void} redraw
 */
export function listenForAllSites(redraw) {
  byId("all-sites").addEventListener("click", () => {
    all = !all;
    redraw();
  });
}
