// The sites and the ports of all proxies, those with a problem first. A port has the fields of a site.

// @ts-expect-error The node serves this file of http/page beside the others.
import { byId, element, list, row, setState, setText, updateAttribute } from "./dom.js";
import { count, latency, names } from "./format.js";

/**
 * @typedef {{ healthy: number, unhealthy: number, remote: number }} Agents
 * @typedef {object} Site
 * @property {string} site
 * @property {string} [url]
 * @property {string} destination
 * @property {keyof typeof STATES} state
 * @property {{ level: string, detail?: string }} access
 * @property {Agents | null} agents
 * @property {number} requests
 * @property {number} failed
 * @property {number | null} mean_seconds
 * @property {string[]} [proxies]
 * @property {[string, number]} [slowest]
 * @typedef {Record<"sites" | "ports", { sites: Site[], count: number }>} Lists
 */

/** The number of sites that are shown by default. */
const SITES_SHOWN = 8;

const STATES = {
  unavailable: ["bad", "unavailable"],
  closed: ["bad", "closed"],
  failing: ["bad", "failing"],
  no_certificate: ["bad", "no certificate"],
  degraded: ["some", "degraded"],
  ok: ["good", "ok"],
  unknown: ["none", "unknown"],
};

/** @type {{ name: "sites" | "ports", rowsId: string, showsAll: boolean }[]} */
const tables = [
  { name: "sites", rowsId: "site-rows", showsAll: false },
  { name: "ports", rowsId: "port-rows", showsAll: false },
];

/** @param {Agents | null} agents */
function agentsText(agents) {
  if (!agents) return "";
  const usable = agents.healthy + agents.remote;
  return agents.unhealthy ? `${count(usable)} of ${count(usable + agents.unhealthy)}` : count(usable);
}

/** @param {string} rowsId */
function createRow(rowsId) {
  const tr = row(byId(rowsId));
  tr.children[0].append(element("div", {}, element("a", { target: "_blank", rel: "noreferrer" })), element("small"));
  tr.children[1].append(element("span"), " ", element("small"));
  tr.children[2].append(element("span", { class: "level" }), " ", element("small"));
  return tr;
}

/**
 * @param {HTMLElement} tr
 * @param {Site} site
 */
function updateRow(tr, site) {
  const cells = tr.children;
  const [kind, state] = STATES[site.state];
  const link = cells[0].querySelector("a");
  setText(link, site.site);
  // The URL can come from a peer.
  updateAttribute(link, "href", /^https?:\/\//.test(site.url ?? "") && site.url);
  setText(cells[0].lastChild, site.destination);
  setState(cells[1].firstChild, kind, state);
  setText(cells[1].lastChild, site.proxies ? `at ${names(site.proxies)}` : "");
  updateAttribute(cells[2].firstChild, "data-level", site.access.level);
  setText(cells[2].firstChild, site.access.level);
  setText(cells[2].lastChild, site.access.detail ?? "");
  setText(cells[3], agentsText(site.agents));
  setText(cells[4], site.requests ? `${count(site.failed)} of ${count(site.requests)}` : "");
  const mean = site.mean_seconds === null ? "" : latency(site.mean_seconds);
  const slowest = site.slowest && latency(site.slowest[1]) !== mean ? `${latency(site.slowest[1])} at ${site.slowest[0]}` : "";
  setText(cells[5], slowest ? `${mean}; ${slowest}` : mean);
}

/**
 * Shows the sites and the ports, if the proxy has any.
 * @param {Lists & { mesh: Lists | null }} fleet
 */
export function showSites(fleet) {
  for (const { name, rowsId, showsAll } of tables) {
    const { sites, count: total } = (fleet.mesh ?? fleet)[name];
    byId(name).hidden = total === 0;
    const more = byId(`all-${name}`);
    more.hidden = sites.length <= SITES_SHOWN;
    const longer = total > sites.length ? `Show ${sites.length} of ${count(total)}` : `Show all ${total}`;
    setText(more, showsAll ? "Show fewer" : longer);
    const key = (/** @type {Site} */ site) => (site.proxies ? `${site.site} ${site.proxies[0]}` : site.site);
    list(byId(rowsId), showsAll ? sites : sites.slice(0, SITES_SHOWN), key, () => createRow(rowsId), updateRow);
  }
}

/**
 * Handles the buttons that show all sites and all ports.
 * @param {() => void} redraw
 */
export function listenForAllSites(redraw) {
  for (const table of tables) {
    byId(`all-${table.name}`).addEventListener("click", () => {
      table.showsAll = !table.showsAll;
      redraw();
    });
  }
}
