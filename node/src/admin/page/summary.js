// The problems and the main figures of the node.

import { byId, element, list, setRichText, setState, setText } from "./dom.js";
import { count, frequency, plural, rate, time } from "./format.js";

/** The number of events that the lines of traffic cover. */
const HISTORY_MAX = 60;

const history = [];

/** Returns the rates per second between each two events of the history. */
function ratesOf(fleet) {
  const { traffic, status } = fleet;
  const now = { at: status.uptime_seconds, ...traffic, dials: traffic.dials ?? {} };
  const before = history.at(-1);
  // The node has restarted, or the page was suspended.
  if (before && (now.at < before.at || now.at - before.at > 10 * fleet.interval_seconds)) history.length = 0;
  history.push(now);
  if (history.length > HISTORY_MAX) history.shift();
  return history.slice(1).map((later, index) => {
    const earlier = history[index];
    const seconds = later.at - earlier.at || 1;
    const dials = Object.entries(later.dials).map(([result, times]) => [result, (times - (earlier.dials[result] ?? 0)) / seconds]);
    return {
      sent: (later.sent_bytes - earlier.sent_bytes) / seconds,
      received: (later.received_bytes - earlier.received_bytes) / seconds,
      dials: new Map(dials),
    };
  });
}

const SVG = "http://www.w3.org/2000/svg";

/** Draws a line of the last values. It is hidden from screen readers, which read the figure beside it. */
function line(svg, values) {
  const max = Math.max(...values, 1);
  const place = (value, index) => `${((HISTORY_MAX - 1 - values.length + index) * 2).toFixed(0)},${(23 - (22 * value) / max).toFixed(1)}`;
  svg.firstChild.setAttribute("points", values.map(place).join(" "));
}

function createChart() {
  const svg = document.createElementNS(SVG, "svg");
  svg.setAttribute("viewBox", `0 0 ${(HISTORY_MAX - 2) * 2} 24`);
  svg.setAttribute("preserveAspectRatio", "none");
  svg.setAttribute("aria-hidden", "true");
  svg.append(document.createElementNS(SVG, "polyline"));
  return svg;
}

/** Returns the figures: name, value, details, and the values of the line, if it has one. */
function figures(fleet, agents) {
  const { status, traffic } = fleet;
  const rates = ratesOf(fleet);
  const now = rates.at(-1);
  const dials = [...(now?.dials ?? [])];
  const refused = dials.filter(([result, times]) => result !== "ok" && times > 0).sort((a, b) => b[1] - a[1]);
  const shown = [];
  if (status.proxy) {
    const troubled = [
      [agents.few, "with too few connections"],
      [agents.gone, "gone"],
      [agents.missing, "missing"],
    ].filter(([number]) => number > 0);
    shown.push(["Agents connected", count(agents.connected), troubled.map(([number, what]) => `${count(number)} ${what}`).join(", ") || "all healthy"]);
    const { peers_known: known, peers_connected: connected } = status.proxy;
    shown.push(["Proxies", `${connected + 1} of ${known + 1}`, connected < known ? "not all are connected to this one" : "this one and its peers"]);
  } else {
    const { connected, desired, held, dialling } = status.agent;
    shown.push(["Connected proxies", `${connected} of ${desired}`, `${plural(held, "connection", "connections")}, ${dialling} connecting`]);
  }
  shown.push(["Open streams", count(traffic.streams), "through this node"]);
  shown.push(["Sent", now ? rate(now.sent) : "…", "into streams", rates.map((sample) => sample.sent)]);
  shown.push(["Received", now ? rate(now.received) : "…", "out of streams", rates.map((sample) => sample.received)]);
  const certificate = status.certificates.node;
  const renewal = certificate.next_renewal ? `, renewal ${certificate.next_renewal.slice(0, 10)}` : "";
  shown.push(["Certificate", certificate.left_seconds < 0 ? "expired" : time(certificate.left_seconds), `until ${certificate.expires.slice(0, 10)}${renewal}`]);
  if (status.proxy) {
    const ok = now?.dials.get("ok") ?? 0;
    const why = refused.map(([result, times]) => `${result} ${frequency(times)}`).join(", ");
    shown.push(["Dials per second", now ? frequency(ok) : "…", why ? `refused: ${why}` : "none refused", rates.map((sample) => sample.dials.get("ok") ?? 0)]);
  }
  return shown;
}

function showFigures(fleet, agents) {
  list(
    byId("figures"),
    figures(fleet, agents),
    ([name]) => name,
    ([name, , , values]) => {
      const figure = element("div", {}, element("dt", {}, name), element("dd"), element("dd", { class: "quiet" }));
      if (values) figure.append(createChart());
      return figure;
    },
    (figure, [, value, more, values]) => {
      setText(figure.children[1], value);
      setText(figure.children[2], more);
      if (values) line(figure.lastChild, values);
    },
  );
}

function showProblems(problems) {
  const title = byId("health-title");
  if (problems.length) setState(title, "bad", plural(problems.length, "problem", "problems"));
  else setState(title, "good", "No problems");
  list(
    byId("problems"),
    problems,
    (problem) => problem.what,
    () => element("li", {}, element("strong"), element("p")),
    (item, { what, remedy }) => {
      setRichText(item.firstChild, what);
      setRichText(item.lastChild, remedy);
    },
  );
}

/** Shows the identity, the problems and the figures of the node. */
export function showSummary(fleet, agents) {
  const { status } = fleet;
  const { problems } = status;
  document.title = `${problems.length ? `(${problems.length}) ` : ""}${status.name} · mesh`;
  setText(byId("node"), status.name);
  const deployment = status.proxy ? `, group ${status.proxy.group}, generation ${status.proxy.generation}` : "";
  setText(byId("about"), `${status.role} of ${status.cluster}${deployment}, ${status.state} for ${time(status.uptime_seconds)}, version ${status.version}`);
  showProblems(problems);
  showFigures(fleet, agents);
}
