// The rates of the last minutes. A proxy sends its history; for an agent, the page compares the counters of its events.

import { SPAN_SECONDS } from "./chart.js";

/**
 * @typedef {import("./chart.js").Sample} Sample
 * @typedef {{ age_seconds: number, seconds: number, sent_bytes: number, received_bytes: number, dials: number }} Period
 * @typedef {{ sent_bytes: number, received_bytes: number, dials?: Record<string, number> }} Counters
 */

/** A shorter distance between two periods comes from rounding. */
const GAP_SECONDS_MIN = 0.1;

/** @type {(Counters & { at: number })[]} */
let readings = [];

/** @param {Period} period */
function sampleOf({ age_seconds: age, seconds, sent_bytes, received_bytes, dials }) {
  const length = seconds || 1;
  return { age, seconds, sent: sent_bytes / length, received: received_bytes / length, dials: dials / length };
}

/**
 * Adds the periods without traffic, which a proxy omits.
 * @param {Sample[]} samples
 * @param {number} uptime
 * @param {number} interval
 */
function withPauses(samples, uptime, interval) {
  const all = [];
  let from = Math.min(uptime, SPAN_SECONDS);
  const pauseUntil = (/** @type {number} */ age) => ({ age, seconds: from - age, sent: 0, received: 0, dials: 0 });
  for (const sample of samples) {
    const began = sample.age + sample.seconds;
    // The proxy has dropped the sample that crosses the left edge, so that gap is no pause.
    if (from - began > (from === SPAN_SECONDS ? 1.5 * interval : GAP_SECONDS_MIN)) all.push(pauseUntil(began));
    all.push(sample);
    from = sample.age;
  }
  // The latest rate applies until the next sample is overdue.
  if (!samples.length || from > 1.5 * interval) all.push(pauseUntil(0));
  return all;
}

/** @param {number} now */
function periodsBetweenReadings(now) {
  return readings.slice(1).map((later, index) => ({
    age_seconds: now - later.at,
    seconds: later.at - readings[index].at,
    sent_bytes: later.sent_bytes - readings[index].sent_bytes,
    received_bytes: later.received_bytes - readings[index].received_bytes,
    dials: 0,
  }));
}

/** Returns the refused dials per second between the last two events, the most frequent reason first. */
function refusals() {
  const [earlier, later] = readings.slice(-2);
  return Object.entries(later?.dials ?? {})
    .map(([reason, total]) => ({ reason, times: (total - (earlier.dials?.[reason] ?? 0)) / (later.at - earlier.at || 1) }))
    .filter(({ reason, times }) => reason !== "ok" && times > 0)
    .sort((a, b) => b.times - a.times);
}

/**
 * Records an event. Returns the samples from old to new, and the current refusals.
 * @param {{ status: { uptime_seconds: number }, interval_seconds: number, traffic: Counters, usage: { history: Period[] } | null }} fleet
 */
export function updateRates({ status: { uptime_seconds: now }, interval_seconds: interval, traffic, usage }) {
  const before = readings.at(-1);
  // The node has restarted, or the page was suspended.
  if (before && (now < before.at || now - before.at > 10 * interval)) readings = [];
  readings = [...readings.filter(({ at }) => now - at <= SPAN_SECONDS), { at: now, ...traffic }];
  const samples = usage ? withPauses(usage.history.map(sampleOf), now, interval) : periodsBetweenReadings(now).map(sampleOf);
  return { samples, refused: refusals() };
}
