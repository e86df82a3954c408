// Shows the selected entry.

import { byId, element } from "./dom.js";
import { clock, duration, headerLines, hexDump, outcome, pairs, pretty, route, size, span, title } from "./format.js";

export function showDetail(entry) {
  byId("detail").hidden = !entry;
  byId("unselected").hidden = Boolean(entry);
  if (!entry) return;
  const { request, response, replay_of: original } = entry;
  byId("title").replaceChildren(...title(entry));
  byId("facts").replaceChildren(route(entry), ` · ${clock(entry)} · ${duration(entry)} · #${entry.id}`);
  if (original) byId("facts").append(" · ", element("a", { href: `#${original}` }, `replay of #${original}`));
  byId("failure").textContent = entry.error;
  byId("actions").hidden = !request;
  if (!request) {
    byId("request").replaceChildren(heading("From the client", size(entry.request_bytes)));
    byId("response").replaceChildren(heading("From the server", size(entry.response_bytes)));
    return;
  }
  byId("edit").disabled = response?.status_code === 101;
  byId("curl").disabled = request.cut || !request.complete;
  byId("replay").disabled = byId("edit").disabled || byId("curl").disabled;
  fill(byId("request"), [
    heading("Request", `${request.proto} · ${size(entry.request_bytes)}`),
    ...parts(request, `${request.method} ${request.uri} ${request.proto}`),
  ]);
  if (!response) return fill(byId("response"), [heading("Response", entry.error ? "none" : "waiting…")]);
  fill(byId("response"), [
    heading("Response", size(entry.response_bytes), span(`badge ${outcome(entry)[0]}`, response.status)),
    ...parts(response, `${response.proto} ${response.status}`),
  ]);
}

/** Keeps the scroll position of a body that grows. */
function fill(card, children) {
  const scrolled = card.querySelector(".body")?.scrollTop ?? 0;
  card.replaceChildren(...children.filter(Boolean));
  card.querySelector(".body")?.scrollTo(0, scrolled);
}

function heading(name, facts, ...badges) {
  return element("header", { class: "bar" }, element("h3", {}, name), ...badges, span("end quiet", facts));
}

function table(rows) {
  return rows.length && element("dl", {}, ...rows.flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, value)]));
}

function parts(message, firstLine) {
  const isRaw = byId("raw").checked;
  const query = [...new URLSearchParams(message.uri?.match(/\?.*/)?.[0])].map(([name, value]) => [`?${name}`, value]);
  const note = (text) => element("p", { class: "note" }, text);
  return [
    !isRaw && table(query),
    isRaw ? element("pre", {}, `${firstLine}\n${headerLines(message.headers)}`) : table(pairs(message.headers)),
    message.complete ? message.text_cut && note("Cut: only the first 1 MiB is shown.") : note("The body has not ended. At most 1 MiB is shown."),
    message.text === null && element("pre", { class: "body hex" }, hexDump(message.body)),
    message.text && element("pre", { class: "body" }, isRaw ? message.text : pretty(message.text)),
    table(pairs(message.trailers)),
  ];
}
