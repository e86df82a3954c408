// Keeps data current that the events do not carry, because every proxy has to compute it for one query.

/** The pause between two loads is this multiple of the time that the last one took, within these limits. */
const PAUSE = { factor: 20, minMs: 3000, maxMs: 60000 };

/**
 * @typedef {object} Fleet
 * @property {number} connection
 * @property {{ config_loads?: number }} status
 * @property {{ coverage: { answered: string[] } } | null} mesh
 */

/**
 * Returns a function to call with each event. It calls `load` when the pause is over. It does not wait for that after a
 * new connection to the node, after a reload of its config, or when other proxies answer.
 * @param {() => Promise<void>} load
 * @returns {(fleet: Fleet) => Promise<void>}
 */
export function refresher(load) {
  let isLoading = false;
  let dueMs = 0;
  let loadedFor = "";
  return async ({ connection, status, mesh }) => {
    const situation = JSON.stringify([connection, status.config_loads, mesh?.coverage.answered]);
    const beganMs = performance.now();
    if (isLoading || (situation === loadedFor && beganMs < dueMs)) return;

    isLoading = true;
    loadedFor = situation;
    try {
      await load();
    } finally {
      const endedMs = performance.now();
      dueMs = endedMs + Math.min(Math.max(PAUSE.factor * (endedMs - beganMs), PAUSE.minMs), PAUSE.maxMs);
      isLoading = false;
    }
  };
}
