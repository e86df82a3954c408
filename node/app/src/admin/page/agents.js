// The table of agents: with a search, those with problems first, one page at a time.

import { api, byId, element, list, row, setState, setText, updateAttribute } from "./dom.js";
import { count, linkRate, percent, plural, rtt, time } from "./format.js";
import { refresher } from "./refresh.js";

const PAGE = 50;
const DETAILS_TIMEOUT_MS = 30000;

/** The kinds of agents, in the order of the table. */
const KINDS = ["missing", "gone", "problem", "few", "leaving", "connected", "stopped"];

/** How the figure of the agents names each kind. */
export const KIND_LABELS = {
  missing: "missing",
  gone: "gone",
  problem: "with problems",
  few: "with too few connections",
  leaving: "leaving",
  connected: "connected",
  stopped: "stopped",
};

/** For the row of an agent's details, the function that keeps it current. */
const refreshers = new WeakMap();

const view = { text: "", which: "all", from: 0, open: null, fleet: null };

/**
 * Returns the state of an agent, or `problem` if it reports one, or `few` if it has fewer connections than it should.
 * An agent that was shut down cleanly is `stopped`, unless it is expected.
 */
function kindOf(agent) {
  if (agent.reason === "left" && !agent.expected) return "stopped";
  if (agent.state === "connected" && agent.problems) return "problem";
  const few = agent.state === "connected" && agent.desired != null && agent.connected < agent.desired;
  return few ? "few" : agent.state;
}

/** Counts the agents of each state. Those with problems or too few connections also count as connected. */
export function countAgents(fleet) {
  const counts = { missing: 0, gone: 0, problem: 0, few: 0, leaving: 0, connected: 0, stopped: 0 };
  for (const agent of fleet.agents.values()) {
    const kind = kindOf(agent);
    counts[kind] += 1;
    if (kind === "problem" || kind === "few") counts.connected += 1;
  }
  return counts;
}

/** Returns the text of the column `Proxies`. For an agent that is not connected, that is the reason. */
function proxiesText(agent, kind) {
  if (kind === "missing") return "expected, and no connection is on record";
  const problems = agent.problems ? `; problems: ${agent.problems.join(", ")}` : "";
  return agent.why ?? agent.proxies.join(", ") + problems;
}

/** Returns the seconds for which an agent has been connected to this proxy or unseen, if that is known. */
function secondsOf(agent) {
  const { status, agents_time: now } = view.fleet;
  if (agent.last_seen) return now - Date.parse(agent.last_seen) / 1000;
  return agent.since == null ? undefined : status.uptime_seconds - agent.since;
}

/**
 * Whether an agent matches the filter and all words of the search. The search covers the text of its row except for
 * the time, which keeps changing, and the names of its kind and its reason.
 */
function matches(agent, kind, words) {
  if (view.which === "trouble" && (kind === "connected" || kind === "stopped")) return false;
  if (!words.length) return true;
  const [, state] = connections(agent, kind);
  const text = [agent.name, state, proxiesText(agent, kind), agent.transport, KIND_LABELS[kind], agent.reason].join("\n").toLowerCase();
  return words.every((word) => text.includes(word));
}

function found() {
  // A count such as `1 of 2` is one word, because its parts occur in most rows.
  const words = view.text.toLowerCase().match(/\d+ of \d+|\S+/g) ?? [];
  const agents = [];
  for (const agent of view.fleet.agents.values()) {
    const kind = kindOf(agent);
    if (matches(agent, kind, words)) agents.push({ agent, kind, rank: KINDS.indexOf(kind) });
  }
  const byName = (a, b) => (a.agent.name < b.agent.name ? -1 : 1);
  // Only agents that are gone have this time.
  const latestFirst = (a, b) => Number(a.agent.last_seen < b.agent.last_seen) - Number(a.agent.last_seen > b.agent.last_seen);
  return agents.sort((a, b) => a.rank - b.rank || latestFirst(a, b) || byName(a, b));
}

function connections(agent, kind) {
  if (kind === "missing") return ["bad", "missing"];
  if (kind === "gone") return ["bad", "gone"];
  if (kind === "stopped") return ["none", "stopped"];
  if (kind === "leaving") return ["some", "leaving"];
  const text = agent.desired == null ? count(agent.connected) : `${agent.connected} of ${agent.desired}`;
  return [kind === "connected" ? "good" : "some", text];
}

/** Returns a line for each direction of a connection whose loss or rate is known. */
function linkLines(session) {
  const directions = [
    ["To the agent", session.loss_ratio, session.rate_bytes_per_second],
    ["From the agent", session.agent_loss_ratio, session.agent_rate_bytes_per_second],
  ];
  return directions.flatMap(([direction, loss, bytes]) => {
    const known = [loss != null && `${percent(loss)} loss`, bytes != null && `estimated rate ${linkRate(bytes)}`].filter(Boolean);
    return known.length ? [`${direction}: ${known.join(", ")}`] : [];
  });
}

/** Returns the details of an agent, as lines of text. */
function linesOf(agent) {
  const lines = [];
  for (const holder of agent.holders) {
    if (!holder.sessions?.length) lines.push(`${holder.proxy}: ${holder.reachable ? "reached in one hop" : "cannot be reached from here now"}`);
    for (const session of holder.sessions ?? []) {
      lines.push(`${holder.proxy}: from ${session.remote} over ${session.transport}, for ${time(session.age_seconds)}, ${rtt(session.rtt_seconds)}, version ${session.version}${session.certificate ? `, certificate until ${session.certificate.expires.slice(0, 10)}` : ""}`);
      lines.push(...linkLines(session));
    }
  }
  if (agent.services.length) lines.push(`Services: ${agent.services.map(({ name, protocol }) => `${name} (${protocol})`).join(", ")}`);
  if (agent.problems) lines.push(`Reported problems: ${agent.problems.join(", ")}`);
  const { end } = agent;
  if (end) lines.push(`Last seen by ${end.proxy}${agent.last_seen ? ` at ${agent.last_seen}` : ""}${end.remote ? `, from ${end.remote} for ${time(end.lasted_seconds)}, version ${end.version}` : ""}`);
  if (agent.last_certificate) lines.push(`Certificate until ${agent.last_certificate.expires.slice(0, 10)}`);
  if (end && end.proxy !== view.fleet.status.name) lines.push(`Reason: ${end.why}`);
  return lines;
}

/** Loads the details of an agent into an element. */
async function details(name, into) {
  let lines;
  try {
    const response = await fetch(api(`mesh/agents?name=${encodeURIComponent(name)}`), { signal: AbortSignal.timeout(DETAILS_TIMEOUT_MS) });
    const found = await response.json();
    if (!response.ok) throw new Error(found.error);
    lines = found.agents.flatMap(linesOf);
    lines.push(...found.coverage.missing.map(({ proxy, why }) => `${proxy} is missing, because ${why}`));
  } catch (error) {
    lines = [`Cannot load the details: ${error.message}`];
  }
  const numbered = (lines.length ? lines : ["No details"]).entries();
  list(into, numbered, ([index]) => index, () => element("li"), (item, [, line]) => setText(item, line));
}

function createDetailsRow(name) {
  const lines = element("ul");
  const tr = element("tr", { class: "details" }, element("td", { colspan: "5" }, lines));
  refreshers.set(tr, refresher(() => details(name, lines)));
  return tr;
}

function createRow(name) {
  const tr = row(byId("agent-rows"));
  const button = element("button", { type: "button", class: "name" }, name);
  button.addEventListener("click", () => {
    view.open = view.open === name ? null : name;
    showAgents(view.fleet);
  });
  tr.firstChild.append(button);
  tr.children[1].append(element("span"));
  return tr;
}

function updateRow(tr, { agent, kind }) {
  updateAttribute(tr.querySelector("button"), "aria-expanded", String(view.open === agent.name));
  setState(tr.children[1].firstChild, ...connections(agent, kind));
  setText(tr.children[2], proxiesText(agent, kind));
  updateAttribute(tr.children[2], "class", kind === "missing" || agent.why ? "quiet" : null);
  setText(tr.children[3], agent.transport ?? "");
  const seconds = secondsOf(agent);
  setText(tr.children[4], seconds === undefined ? "" : time(seconds));
}

/** Shows the current page of the agents that match the search. */
export function showAgents(fleet) {
  view.fleet = fleet;
  const all = found();
  view.from = Math.min(view.from, Math.max(0, Math.floor((all.length - 1) / PAGE) * PAGE));
  const page = all.slice(view.from, view.from + PAGE);
  const items = page.flatMap((item) => (item.agent.name === view.open ? [item, { open: `${view.open} ${item.kind}` }] : [item]));
  list(
    byId("agent-rows"),
    items,
    (item) => item.open ?? item.agent.name,
    (item) => (item.open ? createDetailsRow(view.open) : createRow(item.agent.name)),
    (tr, item) => (item.open ? refreshers.get(tr)(fleet) : updateRow(tr, item)),
  );
  const of = `${plural(fleet.agents.size, "agent", "agents")}${fleet.agents_cut ? "; there are more, see mesh agents" : ""}`;
  const last = view.from + page.length;
  const range = all.length > PAGE ? `${count(view.from + 1)} to ${count(last)} of ` : "";
  if (!all.length) setText(byId("shown"), fleet.agents.size ? `None of ${of}` : "No agent is known");
  else setText(byId("shown"), all.length === fleet.agents.size ? `${range}${of}` : `${range}${count(all.length)} found among ${of}`);
  byId("previous").disabled = view.from === 0;
  byId("next").disabled = last >= all.length;
}

/** Handles the input of the search, the filter and the page buttons. */
export function listenForSearch() {
  const search = byId("search");
  const updateView = (change) => {
    Object.assign(view, change);
    if (view.fleet) showAgents(view.fleet);
  };
  search.addEventListener("input", () => updateView({ text: search.value, from: 0 }));
  byId("which").addEventListener("change", (event) => updateView({ which: event.target.value, from: 0 }));
  byId("previous").addEventListener("click", () => updateView({ from: view.from - PAGE }));
  byId("next").addEventListener("click", () => updateView({ from: view.from + PAGE }));
  document.addEventListener("keydown", (event) => {
    if (event.key === "/" && document.activeElement.type !== "search" && !event.ctrlKey && !event.metaKey && !event.altKey) {
      event.preventDefault();
      search.focus();
      search.select();
    }
  });
  // The arrow keys move between agents.
  byId("agent-rows").addEventListener("keydown", (event) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (!step) return;
    const names = [...event.currentTarget.querySelectorAll("button")];
    const next = names[names.indexOf(document.activeElement) + step];
    if (next) {
      event.preventDefault();
      next.focus();
    }
  });
}
