// The part of the page that only proxies have, except the agents: proxies, refused dials, tunnels.

import { byId, element, list, row, setRichText, setState, setText, updateAttribute } from "./dom.js";
import { count, plural, rate, rtt, time } from "./format.js";
import { notReady } from "./summary.js";

/** The number of refusals that are shown by default. */
const REFUSALS_SHOWN = 6;

let all = false;

/** Returns this proxy and its peers, sorted by name. */
function proxies({ status, peers, mesh }) {
  const { proxy } = status;
  const own = { name: status.name, own: true, state: status.state, group: proxy.group, generation: proxy.generation, routes: proxy.agents };
  const summaries = new Map(mesh?.proxies.map((summary) => [summary.name, summary]));
  const all = [own, ...peers.map((peer) => ({ ...peer, seconds: peer.state_seconds }))];
  const missing = new Set(mesh?.coverage.missing.map(({ proxy }) => proxy));
  return all.map((proxy) => ({ ...proxy, summary: summaries.get(proxy.name), missing: missing.has(proxy.name) })).sort((a, b) => (a.name < b.name ? -1 : 1));
}

function proxyState(proxy) {
  if (proxy.own) return [notReady(proxy) ? "some" : "good", `${notReady(proxy) ?? proxy.state}, this one`];
  if (proxy.state === "down") return ["bad", `down for ${time(proxy.seconds)}`];
  if (proxy.state === "left") return ["some", `left ${time(proxy.seconds)} ago`];
  if (!proxy.connection) return ["bad", `${proxy.state}, not connected`];
  if (proxy.missing) return ["some", `${proxy.state}, no data`];
  // Gossip reports a peer as alive while it joins, and during the notice of its drain.
  if (proxy.summary && notReady(proxy.summary)) return ["some", notReady(proxy.summary)];
  if (proxy.config_differs?.length) return ["some", `${proxy.state}, config differs`];
  return [proxy.state === "alive" ? "good" : "some", proxy.state];
}

function showProxies(fleet) {
  const shown = proxies(fleet);
  const newest = new Map();
  for (const { group, generation } of shown) newest.set(group, Math.max(newest.get(group) ?? 0, generation));
  list(
    byId("proxy-rows"),
    shown,
    (proxy) => proxy.name,
    () => {
      const tr = row(byId("proxy-rows"));
      tr.children[1].append(element("span"));
      return tr;
    },
    (tr, proxy) => {
      const cells = tr.children;
      setText(cells[0], proxy.name);
      setState(cells[1].firstChild, ...proxyState(proxy));
      updateAttribute(cells[1], "title", proxy.connection ? proxy.config_differs?.join(", ") : proxy.last_error?.what);
      const { summary } = proxy;
      setText(cells[2], summary?.version ?? (proxy.own ? fleet.status.version : ""));
      setText(cells[3], proxy.group);
      const old = proxy.generation < newest.get(proxy.group);
      setText(cells[4], old ? `${proxy.generation}, old` : proxy.generation);
      setText(cells[5], proxy.routes == null ? "unknown" : count(proxy.routes));
      setText(cells[6], summary ? rate(summary.sent_bytes_per_second + summary.received_bytes_per_second) : "");
      setText(cells[7], proxy.connection ? rtt(proxy.connection.rtt_seconds) : "");
    },
  );
}

function showRefusals({ refusals }) {
  const more = byId("all-refusals");
  more.hidden = refusals.length <= REFUSALS_SHOWN;
  setText(more, all ? "Show only the latest" : `Show all ${refusals.length}`);
  byId("no-refusals").hidden = refusals.length > 0;
  list(
    byId("refusal-rows"),
    all ? refusals : refusals.slice(0, REFUSALS_SHOWN),
    (refused) => [refused.reason, refused.agent, refused.target, refused.principal, refused.proxy].join(" "),
    () => element("li", {}, element("p", {}, element("code"), " ", element("strong"), element("span", { class: "when" })), element("p", { class: "quiet" })),
    (item, refused) => {
      const [reason, what, when] = item.firstChild.children;
      setText(reason, refused.reason);
      setText(what, `${refused.agent} / ${refused.target}`);
      setText(when, `${refused.count > 1 ? `${plural(refused.count, "time", "times")}, last ` : ""}${time(refused.ago_seconds)} ago`);
      setRichText(item.lastChild, `${refused.message} (for ${refused.principal}${refused.proxy ? `, at ${refused.proxy}` : ""})`);
    },
  );
}

function tunnelState(tunnel) {
  const kinds = { connected: "good", connecting: "some" };
  const text = tunnel.state === "connected" && tunnel.wanted != null ? `${tunnel.connected} of ${tunnel.wanted}` : tunnel.state;
  return [kinds[tunnel.state] ?? "bad", text];
}

function showTunnels({ tunnels }) {
  byId("tunnels").hidden = !tunnels;
  if (!tunnels) return;
  const none = byId("no-tunnels");
  const { store } = tunnels;
  none.hidden = store.up_to_date && tunnels.tunnels.length > 0;
  setRichText(none, store.up_to_date ? "None. `mesh tunnel upsert` creates one." : `The store cannot be read: ${store.error ?? "no answer yet"}`);
  byId("tunnel-rows").closest("table").hidden = tunnels.tunnels.length === 0;
  list(
    byId("tunnel-rows"),
    tunnels.tunnels,
    (tunnel) => tunnel.cluster,
    () => {
      const tr = row(byId("tunnel-rows"));
      tr.children[1].append(element("span"));
      return tr;
    },
    (tr, tunnel) => {
      const cells = tr.children;
      setText(cells[0], tunnel.cluster);
      setState(cells[1].firstChild, ...tunnelState(tunnel));
      setText(cells[2], tunnel.why ?? tunnel.addresses.join(", "));
      setText(cells[3], tunnel.left_seconds == null ? "permanent" : time(tunnel.left_seconds));
    },
  );
}

/** Shows the proxies, refused dials and tunnels. */
export function showProxyRole(fleet) {
  showProxies(fleet);
  showRefusals(fleet.mesh ?? fleet);
  showTunnels(fleet);
}

/** Handles the button that shows all refusals. */
export function listenForMore(redraw) {
  byId("all-refusals").addEventListener("click", () => {
    all = !all;
    redraw();
  });
}
