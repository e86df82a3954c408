// Draws rates over the last minutes, for the chart of traffic and for the small lines in the figures.

/**
 * The rates per second in a period that lasted `seconds`, and ended `age` seconds ago.
 * @typedef {{ age: number, seconds: number, sent: number, received: number, dials: number }} Sample
 * @typedef {"sent" | "received" | "dials"} Series
 */

/** The time that a chart covers. A proxy keeps its samples for as long. */
export const SPAN_SECONDS = 300;

const HEIGHT = 100;
const SVG = "http://www.w3.org/2000/svg";

/**
 * Creates an empty chart. It is hidden from screen readers, which read the figures beside it.
 * @param {Series[]} series
 */
export function createChart(series) {
  const svg = document.createElementNS(SVG, "svg");
  svg.setAttribute("viewBox", `0 0 ${SPAN_SECONDS} ${HEIGHT}`);
  svg.setAttribute("preserveAspectRatio", "none");
  svg.setAttribute("aria-hidden", "true");
  for (const name of series) {
    for (const shape of ["polygon", "polyline"]) svg.appendChild(document.createElementNS(SVG, shape)).classList.add(name);
  }
  return svg;
}

/**
 * @param {Sample[]} samples
 * @param {Series} name
 */
export const peak = (samples, name) => Math.max(0, ...samples.map((sample) => sample[name]));

/**
 * Rounds up to a number whose quarters are round, too.
 * @param {number} value
 */
function roundScale(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 4, 6, 8].find((step) => step * power >= value) ?? 10);
}

/**
 * Draws the samples, which are ordered from old to new. Returns the value at the top, which is at least `topMin`.
 * @param {Element} svg
 * @param {Sample[]} samples
 * @param {Series[]} series
 */
export function drawChart(svg, samples, series, topMin = 1) {
  const top = roundScale(Math.max(topMin, ...series.map((name) => peak(samples, name))));
  /** @type {(age: number, value: number) => string} */
  const point = (age, value) => `${Math.max(0, SPAN_SECONDS - age).toFixed(1)},${(HEIGHT * (1 - value / top)).toFixed(1)}`;
  for (const name of series) {
    // A period is level except for its first and last second, so that a long pause does not look like a slope.
    const line = samples.flatMap((sample, index) => {
      const edge = Math.min(1, sample.seconds / 2);
      const from = sample.age + sample.seconds - (index === 0 ? 0 : edge);
      const to = index === samples.length - 1 ? 0 : sample.age + edge;
      return [point(from, sample[name]), point(to, sample[name])];
    });
    const base = samples.length ? [point(0, 0), point(samples[0].age + samples[0].seconds, 0)] : [];
    svg.querySelector(`polyline.${name}`)?.setAttribute("points", line.join(" "));
    svg.querySelector(`polygon.${name}`)?.setAttribute("points", [...line, ...base].join(" "));
  }
  return top;
}
