// Follows the list of entries, and handles the controls. The fragment of the URL is the id of the selected entry.

import { showDetail } from "./detail.js";
import { byId, element, list, setText, updateAttribute } from "./dom.js";
import { openEditor } from "./editor.js";
import { clock, duration, outcome, route, size, span, title } from "./format.js";

const POLL_MS = 500;
const TOAST_MS = 4000;

const KINDS = {
  all: () => true,
  in: (entry) => entry.direction !== "outgoing",
  out: (entry) => entry.direction === "outgoing",
  failed: (entry) => ["bad", "some"].includes(outcome(entry)[0]),
};

let session = { requests: [], revision: "" };
/** The entry in the detail pane. It remains there after the limits have removed it from the list. */
let shown;
/** Identifies the latest load of `shown`. */
let loading;
let toastTimer;

const selectedId = () => location.hash.slice(1);
const maskQuery = () => `?mask=${!byId("reveal").checked}`;

async function call(path, options) {
  const response = await fetch(`api/requests/http${path}`, options).catch(() => {
    throw new Error("The session has ended.");
  });
  if (!response.ok) throw new Error((await response.json()).error);
  return response;
}

function toast(text) {
  byId("toast").textContent = text;
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => byId("toast").replaceChildren(), TOAST_MS);
}

/** Returns a handler that shows the error of an action. */
const reporting = (action) => () => action().catch((error) => toast(error.message));

function matches(entry) {
  const { request, response } = entry;
  const status = response && `${response.status} ${response.status[0]}xx`;
  const text = [request?.method ?? "tcp", request?.uri, status, entry.service, entry.direction, entry.error, entry.replay_of && "replay"].join(" ").toLowerCase();
  const words = byId("filter").value.toLowerCase().split(/\s+/);
  return KINDS[byId("kind").value](entry) && words.every((word) => (word[0] === "-" ? word === "-" || !text.includes(word.slice(1)) : text.includes(word)));
}

function updateRow(row, entry) {
  updateAttribute(row, "aria-current", entry.id === selectedId());
  const state = JSON.stringify(entry);
  if (row.state === state) return;
  row.state = state;
  const [style, result] = outcome(entry);
  row.replaceChildren(
    span(`badge ${style}`, result),
    span("mono", ...title(entry)),
    span("end mono", duration(entry)),
    span("quiet", route(entry), ` · ${size(entry.response_bytes)}`, entry.replay_of ? " · replay" : ""),
    span("end quiet", clock(entry)),
  );
}

function showList() {
  const total = session.requests.length;
  const entries = session.requests.filter(matches);
  list(byId("rows"), entries, (entry) => entry.id, (entry) => element("a", { href: `#${entry.id}` }), updateRow);
  const count = entries.length === total ? `${total} recorded` : `${entries.length} of ${total}`;
  setText(byId("count"), session.evicted ? `${count}, ${session.evicted} older removed` : count);
  const [heading, hint] = byId("empty").children;
  byId("empty").hidden = entries.length > 0;
  setText(heading, total ? "No request matches" : "No requests yet");
  setText(hint, total ? "Change the filter to see more." : "Call a service from this session, or send the header above to a service that you intercept.");
}

async function loadDetail() {
  document.body.classList.toggle("selected", Boolean(selectedId()));
  const summary = session.requests.find((entry) => entry.id === selectedId());
  const load = JSON.stringify([selectedId(), summary, maskQuery()]);
  if (load === loading) return;
  loading = load;
  let entry;
  try {
    entry = summary ? await (await call(`/${summary.id}${maskQuery()}`)).json() : undefined;
  } catch (error) {
    toast(error.message);
  }
  const isKept = !entry && shown?.id === selectedId() && shown.mask === maskQuery();
  if (load !== loading || isKept) return;
  if (entry?.id !== shown?.id) for (const part of document.querySelectorAll("#pane, .body")) part.scrollTo(0, 0);
  shown = entry && { ...entry, mask: maskQuery() };
  showDetail(shown);
}

function show() {
  showList();
  return loadDetail();
}

async function refresh() {
  const response = await call(`?unless=${session.revision}`);
  if (response.status === 204) return;
  const instance = () => session.revision.split(".")[0];
  const previous = instance();
  session = await response.json();
  if (previous && previous !== instance()) location.replace("#");
  document.title = `${session.workload} · Inspector`;
  setText(byId("workload"), session.workload);
  setText(byId("flag"), `X-Mesh-Session: ${session.flag}`);
  byId("flag").hidden = false;
  await show();
}

async function follow() {
  if (!document.hidden || !session.flag) {
    const isLive = await refresh().then(() => true, () => false);
    byId("live").className = isLive ? "good" : "bad";
    setText(byId("live"), isLive ? "Live" : "Session ended");
  }
  setTimeout(follow, POLL_MS);
}

async function replay(changes) {
  const response = await call("", { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(changes) });
  await refresh();
  location.hash = response.headers.get("location").split("/").pop();
}

async function copy(text) {
  await navigator.clipboard.writeText(text);
  toast(text.includes("[masked]") ? "Copied without secrets. “Show secrets” includes them." : "Copied.");
}

function onKey(event) {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("dialog, select, pre")) return;
  const step = { ArrowDown: "nextElementSibling", ArrowUp: "previousElementSibling" }[event.key];
  if (step && byId("rows").offsetParent) {
    const current = byId("rows").querySelector(`[data-key="${Number(selectedId())}"]`);
    const row = current ? current[step] : byId("rows").firstElementChild;
    row?.focus();
    if (row) location.replace(row.href);
    event.preventDefault();
  } else if (event.key === "/" && event.target !== byId("filter")) {
    byId("filter").focus();
    event.preventDefault();
  }
}

byId("filter").oninput = byId("kind").onchange = showList;
byId("raw").onchange = () => showDetail(shown);
byId("reveal").onchange = loadDetail;
byId("replay").onclick = reporting(() => replay({ id: shown.id }));
byId("edit").onclick = () => openEditor(shown, replay);
byId("curl").onclick = reporting(async () => copy(await (await call(`/${shown.id}/curl${maskQuery()}`)).text()));
byId("flag").onclick = reporting(() => copy(byId("flag").textContent));
byId("clear").onclick = reporting(async () => {
  await call("", { method: "DELETE" });
  location.replace("#");
  await refresh();
});
addEventListener("hashchange", show);
addEventListener("keydown", onKey);
follow();
