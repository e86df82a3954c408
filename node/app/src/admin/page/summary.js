// The problems and the main figures of the node.

import { KIND_LABELS } from "./agents.js";
import { createChart, drawChart } from "./chart.js";
import { byId, element, list, setRichText, setState, setText } from "./dom.js";
import { count, frequency, names, plural, rate, time } from "./format.js";

/** Returns the proxies whose data the page shows. */
function scopeOf(mesh) {
  if (!mesh) return "at this proxy";
  const { complete, answered, missing } = mesh.coverage;
  return complete ? "at all proxies" : `at ${answered.length} of ${answered.length + missing.length} proxies`;
}

/** The states in which a node is not ready. In `notice`, a drain has begun, but the proxy still serves. */
const NOT_READY = { joining: "joining", notice: "about to drain", draining: "draining", connecting: "connecting", leaving: "leaving" };

/** Returns the state of a node in words, unless the node is ready. */
export const notReady = (status) => NOT_READY[status.state];

/** Formats the counts that are not zero, as in `1 down, 2 left`. */
function counted(counts) {
  const some = counts.filter(([number]) => number > 0);
  return some.map(([number, what]) => `${count(number)} ${what}`).join(", ");
}

function agentsFigure(agents) {
  const kinds = ["problem", "few", "gone", "missing", "leaving", "stopped"];
  const details = counted(kinds.map((kind) => [agents[kind], KIND_LABELS[kind]]));
  return ["Agents connected", count(agents.connected), details || (agents.connected ? "all healthy" : "no agent is known")];
}

/** Returns the figure of the proxies. One that has left in order is named, but is not expected back. */
function proxiesFigure(peers) {
  const expected = peers.filter((peer) => peer.state !== "left");
  const connected = expected.filter((peer) => peer.connection && peer.state !== "down");
  const down = expected.filter((peer) => peer.state === "down");
  const details = counted([
    [down.length, "down"],
    [expected.length - connected.length - down.length, "not connected to this one"],
    [connected.filter((peer) => peer.state === "draining").length, "draining"],
    [peers.length - expected.length, "left"],
  ]);
  return ["Proxies", `${connected.length + 1} of ${expected.length + 1}`, details || "this one and its peers"];
}

/** Returns the figures: name, value, details, and the series of the line, if it has one. */
function figures({ status, traffic, mesh, peers }, agents, { samples, refused }) {
  const now = samples.at(-1);
  const shown = [];
  if (status.proxy) {
    shown.push(agentsFigure(agents), proxiesFigure(peers));
  } else {
    const { connected, desired, held, dialling } = status.agent;
    shown.push(["Connected proxies", `${connected} of ${desired}`, `${plural(held, "connection", "connections")}, ${dialling} connecting`]);
  }
  const here = mesh ? ", at this proxy" : "";
  if (mesh) {
    const sum = (field) => mesh.proxies.reduce((total, proxy) => total + proxy[field], 0);
    const bytes = sum("sent_bytes_per_second") + sum("received_bytes_per_second");
    shown.push(["Traffic of the mesh", rate(bytes), `${plural(sum("streams"), "stream", "streams")} ${scopeOf(mesh)}`]);
  }
  shown.push(["Open streams", count(traffic.streams), "through this node"]);
  shown.push(["Sent", now ? rate(now.sent) : "…", status.proxy ? `to targets${here}` : "into streams", "sent"]);
  shown.push(["Received", now ? rate(now.received) : "…", status.proxy ? `from targets${here}` : "out of streams", "received"]);
  const certificate = status.certificates.node;
  const renewal = certificate.next_renewal ? `, renewal ${certificate.next_renewal.slice(0, 10)}` : "";
  shown.push(["Certificate", certificate.left_seconds < 0 ? "expired" : time(certificate.left_seconds), `until ${certificate.expires.slice(0, 10)}${renewal}`]);
  if (status.proxy) {
    const why = refused.map(({ reason, times }) => `${reason} ${frequency(times)}`).join(", ");
    shown.push(["Dials", now ? `${frequency(now.dials)}/s` : "…", why ? `refused: ${why}` : `none refused${here}`, "dials"]);
  }
  return shown;
}

function showFigures(fleet, agents, rates) {
  list(
    byId("figures"),
    figures(fleet, agents, rates),
    ([name]) => name,
    ([name, , , series]) => {
      const figure = element("div", {}, element("dt", {}, name), element("dd"), element("dd", { class: "quiet" }));
      if (series) figure.append(createChart([series]));
      return figure;
    },
    (figure, [, value, more, series]) => {
      setText(figure.children[1], value);
      setText(figure.children[2], more);
      if (series) drawChart(figure.lastChild, rates.samples, [series]);
    },
  );
}

/** Shows a line for each reason for which proxies are missing. */
function showMissing(missing) {
  const byReason = new Map();
  for (const { proxy, why } of missing) byReason.set(why, [...(byReason.get(why) ?? []), proxy]);
  const update = (item, [why, proxies]) => setRichText(item, `This page lacks the data of ${proxies.join(", ")}: ${why}`);
  list(byId("missing"), byReason, ([why]) => why, () => element("li"), update);
}

/** Sets the headline together with the title of the tab, so that they agree. `mark` is the headline's short form. */
export function showHeadline(node, kind, text, mark) {
  setState(byId("health-title"), kind, text);
  document.title = `${mark ? `(${mark}) ` : ""}${node} · mesh`;
}

/** Returns the kind, the text and the mark of the headline. Its cases are those of the first word of `mesh status`. */
function headline(status, problems, missing) {
  const state = notReady(status);
  const findings = [
    problems.length && plural(problems.length, "problem", "problems"),
    state && `${status.name} is ${state}`,
    missing.length && `${plural(missing.length, "proxy is", "proxies are")} missing`,
  ];
  const text = findings.filter(Boolean).join(", and ");
  if (problems.length) return ["bad", text, state ? `${problems.length}, ${state}` : problems.length];
  if (state) return ["some", `Not ready: ${text}`, state];
  if (missing.length) return ["some", `Incomplete: ${text}`, "?"];
  return ["good", "No problems"];
}

function showProblems(problems) {
  list(
    byId("problems"),
    problems,
    (problem) => `${problem.what} ${problem.remedy}`,
    () => element("li", {}, element("small"), element("strong"), element("p")),
    (item, { what, remedy, proxies }) => {
      setText(item.firstChild, proxies ? `At ${names(proxies)}` : "");
      setRichText(item.children[1], what);
      setRichText(item.lastChild, remedy);
    },
  );
}

/** Shows the identity, the problems and the figures of the node. */
export function showSummary(fleet, agents, rates) {
  const { status, mesh } = fleet;
  const { problems } = mesh ?? status;
  const missing = mesh?.coverage.missing ?? [];
  for (const scope of document.querySelectorAll(".scope")) setText(scope, scopeOf(mesh));
  setText(byId("node"), status.name);
  const deployment = status.proxy ? `, group ${status.proxy.group}, generation ${status.proxy.generation}` : "";
  const state = `${notReady(status) ?? status.state} for ${time(status.state_seconds)}`;
  setText(byId("about"), `${status.role} of ${status.cluster}${deployment}, ${state}, version ${status.version}`);
  showHeadline(status.name, ...headline(status, problems, missing));
  showMissing(missing);
  showProblems(problems);
  showFigures(fleet, agents, rates);
}
