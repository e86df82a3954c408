// The chart of the node's traffic, and the busiest agents, sites, ingresses and users of all proxies.

import { createChart, drawChart, peak } from "./chart.js";
// @ts-expect-error The node serves this file of http/page beside the others.
import { byId, element, list, setText } from "./dom.js";
import { count, names, rate, size } from "./format.js";

/**
 * @typedef {import("./chart.js").Sample} Sample
 * @typedef {object} Row
 * @property {string} name
 * @property {number} open
 * @property {number} failures
 * @property {number} sent_bytes
 * @property {number} received_bytes
 * @property {number} sent_bytes_per_second
 * @property {number} received_bytes_per_second
 * @property {string[]} [proxies]
 * @typedef {{ count: number, rows: Row[], is_cut?: boolean }} Table
 */

/** @type {import("./chart.js").Series[]} */
const SERIES = ["received", "sent"];

const GROUPS = /** @type {const} */ (["agents", "sites", "ingresses", "users"]);

/** @typedef {Record<typeof GROUPS[number], Table>} Usage */

/** The smallest scale, so that a few bytes do not fill the chart. */
const TOP_BYTES_PER_SECOND_MIN = 1000;

/** @param {Sample[]} samples */
function showChart(samples) {
  const svg = byId("plot").firstChild ?? byId("plot").appendChild(createChart(SERIES));
  const top = drawChart(svg, samples, SERIES, TOP_BYTES_PER_SECOND_MIN);
  const labels = [...byId("scale").children];
  for (const [index, label] of labels.entries()) setText(label, rate(top * (1 - index / (labels.length - 1))).replace(".0 ", " "));
  for (const name of SERIES) {
    const bytes = samples.reduce((sum, sample) => sum + sample[name] * sample.seconds, 0);
    setText(byId(`legend-${name}`), `${size(bytes)}, peak ${rate(peak(samples, name))}`);
  }
}

/** @param {Row} row */
const rateOf = (row) => row.sent_bytes_per_second + row.received_bytes_per_second;

/** @param {Row} row */
function createItem(row) {
  // A long name wraps after its dots.
  const labels = row.name.split(/(?<=\.)/).map((label) => element("span", { class: "whole" }, label));
  const bar = element("div", { class: "share" }, element("i", { class: "sent" }), element("i", { class: "received" }));
  return element("li", {}, element("strong", {}, ...labels), element("span", { class: "number" }), element("small"), bar);
}

/**
 * @param {HTMLElement} section
 * @param {Table} table
 */
function showBusiest(section, table) {
  const rows = table.rows.filter((row) => row.sent_bytes + row.received_bytes + row.open + row.failures > 0);
  section.hidden = rows.length === 0;
  const part = table.is_cut ? "among the busiest of each proxy; the sums may be higher" : `${rows.length} of ${count(table.count)}`;
  setText(section.querySelector("h2 small"), table.count > rows.length ? part : "");
  const top = Math.max(1, ...rows.map(rateOf));
  /** @type {(item: HTMLElement, row: Row) => void} */
  const update = (item, row) => {
    const [, current, details] = item.children;
    const failed = row.failures ? `, ${count(row.failures)} failed` : "";
    setText(current, rate(rateOf(row)));
    setText(details, `${count(row.open)} open; since start: ${size(row.sent_bytes + row.received_bytes)}${failed}${row.proxies ? `; at ${names(row.proxies)}` : ""}`);
    const [sent, received] = item.querySelectorAll("i");
    sent.style.width = `${(100 * row.sent_bytes_per_second) / top}%`;
    received.style.width = `${(100 * row.received_bytes_per_second) / top}%`;
  };
  list(section.querySelector("ol"), rows, (/** @type {Row} */ row) => row.name, createItem, update);
}

/**
 * Shows the traffic. An agent has no `usage`.
 * @param {{ usage: Usage | null, mesh: { usage: Usage } | null }} fleet
 * @param {Sample[]} samples
 */
export function showTraffic({ usage, mesh }, samples) {
  setText(byId("traffic-scope"), usage ? "to and from targets, through this proxy" : "of this agent, while this page is open");
  showChart(samples);
  for (const group of GROUPS) showBusiest(byId(`busiest-${group}`), (mesh?.usage ?? usage)?.[group] ?? { count: 0, rows: [] });
}
