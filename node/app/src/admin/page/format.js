// Formats numbers for the page.

const integer = new Intl.NumberFormat("en");

/** Formats 12345 as 12,345. */
export const count = (number) => integer.format(number);

/** Formats a number with a noun: `one` is its singular, `more` its plural. */
export const plural = (number, one, more) => `${count(number)} ${number === 1 ? one : more}`;

/** Names some proxies. A long list ends with the number of the others. */
export const names = (proxies) => (proxies.length > 4 ? `${proxies.slice(0, 3).join(", ")} and ${proxies.length - 3} more` : proxies.join(", "));

/** Formats a number with at most three digits and a unit. Each unit is 1000 times the previous one. */
function scaled(number, units) {
  let unit = 0;
  while (number >= 999.5 && unit < units.length - 1) {
    number /= 1000;
    unit += 1;
  }
  const digits = unit === 0 || number >= 99.5 ? 0 : 1;
  return `${number.toFixed(digits)} ${units[unit]}`;
}

/** Formats a number of bytes. */
export const size = (bytes) => scaled(bytes, ["B", "kB", "MB", "GB", "TB", "PB"]);

/** Formats a ratio. */
export const percent = (ratio) => `${(ratio * 100).toFixed(ratio === 0 ? 0 : 1)}%`;

/** Formats bytes per second. */
export const rate = (bytes) => scaled(bytes, ["B/s", "kB/s", "MB/s", "GB/s"]);

/** Formats the bytes per second of a link as bits, like `mesh agents`. */
export const linkRate = (bytes) => scaled(8 * bytes, ["bit/s", "kbit/s", "Mbit/s", "Gbit/s"]);

/** Formats events per second. */
export const frequency = (times) => (times === 0 || times >= 9.95 ? count(Math.round(times)) : times.toFixed(1));

/** Formats a duration with its two largest units. */
export function time(seconds) {
  const left = Math.max(0, Math.round(seconds));
  if (left < 60) return `${left}s`;
  const units = [["d", 86400], ["h", 3600], ["m", 60], ["s", 1]];
  const first = units.findIndex(([, size]) => left >= size);
  const [name, size] = units[first];
  const text = `${Math.floor(left / size)}${name}`;
  const [next, nextSize] = units[first + 1];
  const rest = Math.floor((left % size) / nextSize);
  return rest ? `${text} ${rest}${next}` : text;
}

/** Formats a round-trip time in milliseconds. */
export const rtt = (seconds) => `${(seconds * 1000).toFixed(seconds < 0.01 ? 1 : 0)} ms`;

/** Formats the time to a response. */
export const latency = (seconds) => (seconds < 1 ? rtt(seconds) : `${seconds.toFixed(1)} s`);
