// The part of the page that only agents have: their connections to proxies, and their services.

import { byId, element, list, row, setState, setText } from "./dom.js";
import { rtt, time } from "./format.js";

function showConnections({ proxies }) {
  const rows = byId("connections-rows");
  byId("no-connections").hidden = proxies.length > 0;
  rows.parentElement.hidden = proxies.length === 0;
  list(
    rows,
    proxies,
    // While a connection is replaced, there are two to the same proxy.
    (proxy) => `${proxy.name} ${proxy.remote} ${proxy.state}`,
    () => {
      const tr = row(rows);
      tr.children[1].append(element("span"));
      return tr;
    },
    (tr, proxy) => {
      const cells = tr.children;
      setText(cells[0], proxy.name);
      setState(cells[1].firstChild, proxy.state === "connected" ? "good" : "some", proxy.state);
      setText(cells[2], proxy.remote);
      setText(cells[3], time(proxy.age_seconds));
      setText(cells[4], rtt(proxy.rtt_seconds));
    },
  );
}

function showServices({ services }) {
  const rows = byId("service-rows");
  byId("no-services").hidden = services.length > 0;
  rows.parentElement.hidden = services.length === 0;
  list(
    rows,
    services,
    (service) => service.name,
    () => row(rows),
    (tr, service) => {
      const cells = tr.children;
      setText(cells[0], service.name);
      setText(cells[1], service.protocol);
      setText(cells[2], service.address);
      setText(cells[3], service.check_error ?? "");
    },
  );
}

/** Shows the connections and services of an agent. */
export function showAgentRole({ status }) {
  showConnections(status.agent);
  showServices(status.agent);
}
