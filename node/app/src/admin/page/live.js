// Receives the state of the fleet from the node while the page is visible.
//
// The events are read with fetch, because an EventSource does not report why a request was rejected, and does not
// detect a dead connection.

import { api } from "./dom.js";

/** After this number of intervals without an event, the connection is considered lost. */
const INTERVALS_MAX = 3;
/** The first and the maximum pause between connection attempts. */
const PAUSE_MS = { first: 1000, last: 10000 };
/** A hidden page closes its connection after this time. */
const HIDDEN_MS = 60000;

/** The reason with which a hidden page closes its connection. */
export const PAUSED = "the page was hidden";

/** Yields the events of a response body. */
async function* eventsOf(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let parts = [];
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    let text = value;
    // An event ends with an empty line, which may be split between two chunks.
    if (parts.length && parts.at(-1).endsWith("\n") && text.startsWith("\n")) {
      yield parse(parts.join(""));
      parts = [];
      text = text.slice(1);
    }
    for (let end; (end = text.indexOf("\n\n")) >= 0; text = text.slice(end + 2)) {
      yield parse(parts.join("") + text.slice(0, end));
      parts = [];
    }
    if (text) parts.push(text);
  }
}

function parse(event) {
  const [name, data] = event.split("\n", 2);
  return { name: name.slice("event: ".length), data: JSON.parse(data.slice("data: ".length)) };
}

async function errorOf(response) {
  const text = await response.text();
  try {
    return JSON.parse(text).error;
  } catch {
    return text.trim() || `status ${response.status}`;
  }
}

const sleep = (ms) => new Promise((done) => setTimeout(done, ms));

async function visible() {
  while (document.hidden) {
    await new Promise((done) => document.addEventListener("visibilitychange", done, { once: true }));
  }
}

/** Reads the events of one connection. Throws when it is closed or lost. */
async function listen(fleet, onFleet) {
  const request = new AbortController();
  let intervalMs = 5000;
  let watchdog;
  const expect = (ms) => {
    clearTimeout(watchdog);
    watchdog = setTimeout(() => request.abort(new Error("no data from the node")), ms);
  };
  let hidden;
  const onHidden = () => {
    clearTimeout(hidden);
    if (document.hidden) hidden = setTimeout(() => request.abort(new Error(PAUSED)), HIDDEN_MS);
  };
  document.addEventListener("visibilitychange", onHidden);
  try {
    expect(intervalMs * INTERVALS_MAX);
    const response = await fetch(api("events"), { signal: request.signal, cache: "no-store" });
    if (!response.ok) throw new Error(await errorOf(response));
    fleet.connection += 1;
    for await (const { name, data } of eventsOf(response.body)) {
      const { agents, forgotten, ...summary } = data;
      if (name === "whole") fleet.agents.clear();
      for (const agent of agents) fleet.agents.set(agent.name, agent);
      for (const agent of forgotten) fleet.agents.delete(agent);
      Object.assign(fleet, summary, { receivedMs: performance.now() });
      intervalMs = summary.interval_seconds * 1000;
      expect(intervalMs * INTERVALS_MAX);
      onFleet(fleet);
    }
    throw new Error("the node has closed the connection");
  } finally {
    clearTimeout(watchdog);
    clearTimeout(hidden);
    document.removeEventListener("visibilitychange", onHidden);
    request.abort();
  }
}

/** Calls `onFleet` with each new state of the fleet, and `onLost` with the reason when a connection ends. Never returns. */
export async function watch(onFleet, onLost) {
  const fleet = { agents: new Map(), connection: 0 };
  let pauseMs = PAUSE_MS.first;
  for (;;) {
    await visible();
    const receivedMs = fleet.receivedMs;
    try {
      await listen(fleet, onFleet);
    } catch (error) {
      onLost(error instanceof TypeError ? "the node cannot be reached" : error.message, fleet.receivedMs);
    }
    pauseMs = fleet.receivedMs === receivedMs ? Math.min(pauseMs * 2, PAUSE_MS.last) : PAUSE_MS.first;
    await sleep(pauseMs);
  }
}
