// Reloads a page by itself, but never while the server is away: the browser's error page would stay for good.

const PROBE_MS = 5000;
const RETRY_MS = 2000;

/** Return the status with which the server answers for this script, or null if neither it nor a proxy reaches it. */
async function probe() {
  const response = await fetch(import.meta.url, { cache: "no-store", signal: AbortSignal.timeout(PROBE_MS) }).catch(() => null);
  return response && response.status < 500 ? response.status : null;
}

/** Wait until an attempt succeeds. @param {() => Promise<unknown>} attempt returns whether it has succeeded */
export async function repeatUntil(attempt) {
  while (!(await attempt())) await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
}

export const untilServed = () => repeatUntil(probe);

/** Reload the page if the server no longer has its scripts, as after an upgrade. */
export async function reloadIfOutdated() {
  if ((await probe()) === 404) location.reload();
}
