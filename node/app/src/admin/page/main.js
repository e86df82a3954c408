// The admin page of a node: the state of the fleet as this node and its peers know it.

import { listenForAccess, showAccess } from "./access.js";
import { countAgents, listenForSearch, showAgents } from "./agents.js";
import { byId, setState, setText } from "./dom.js";
import { time } from "./format.js";
import { PAUSED, watch } from "./live.js";
import { listenForMore, showProxyRole } from "./proxy-role.js";
import { updateRates } from "./rates.js";
import { listenForAllSites, showSites } from "./sites.js";
import { notReady, showHeadline, showSummary } from "./summary.js";
import { showTraffic } from "./traffic.js";
import { showAgentRole } from "./agent-role.js";

let latest;
let ageTimer;

function show(fleet) {
  latest = fleet;
  clearInterval(ageTimer);
  document.body.classList.remove("old");
  setText(byId("age"), "");
  const state = notReady(fleet.status);
  setState(byId("live"), state ? "some" : "good", state ? `live, ${state}` : "live");
  const isProxy = Boolean(fleet.status.proxy);
  for (const id of ["agents", "access", "proxies", "refusals"]) byId(id).hidden = !isProxy;
  for (const id of ["connections", "services"]) byId(id).hidden = isProxy;
  const rates = updateRates(fleet);
  showSummary(fleet, countAgents(fleet), rates);
  showTraffic(fleet, rates.samples);
  if (isProxy) {
    showAgents(fleet);
    showSites(fleet);
    showAccess(fleet);
    showProxyRole(fleet);
  } else {
    showAgentRole(fleet);
  }
  document.querySelector("main").hidden = false;
}

function showLost(reason, receivedMs) {
  clearInterval(ageTimer);
  setState(byId("live"), "bad", `not live: ${reason}; trying again`);
  if (receivedMs === undefined) return;
  document.body.classList.add("old");
  const { name } = latest.status;
  showHeadline(name, "bad", `Not live: the state of ${name} is unknown, and the data below is old`, reason === PAUSED ? "paused" : "not live");
  // This element is not a live region, because its text changes every second.
  const showAge = () => setText(byId("age"), `This data is ${time((performance.now() - receivedMs) / 1000)} old`);
  showAge();
  ageTimer = setInterval(showAge, 1000);
}

listenForSearch();
listenForAccess();
listenForMore(() => showProxyRole(latest));
listenForAllSites(() => showSites(latest));
watch(show, showLost);
