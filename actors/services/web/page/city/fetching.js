// Fetches JSON from the server, with retries and throttled refreshing.

const TIMEOUT_MS = 15_000;
const RETRY_MS = 2000;

/**
 * Fetch a required JSON document, retrying until it succeeds, because nobody reloads a wall display.
 * @param {string | URL} url
 * @returns {Promise<any>}
 */
export async function fetchPatiently(url) {
  for (;;) {
    try {
      const response = await fetch(url);
      if (response.ok) return await response.json();
    } catch {
      // The server is temporarily unavailable.
    }
    await pause(RETRY_MS);
  }
}

/** A JSON document that is refetched, at a limited rate, when the live data changes. */
export class Refreshed {
  /** @type {any} The last response for the current URL; null before the first. */
  document = null;
  failed = false;
  /** The HTTP status of the last response; 0 if there was none. */
  status = 0;
  #subject = "";
  /** @type {unknown} */
  #version = null;
  #resting = false;

  /** @param {number} restMs the minimum time between two requests for the same URL */
  constructor(restMs) {
    this.restMs = restMs;
  }

  /**
   * Fetch the document if the URL has changed, or if the version has changed and `restMs` has passed.
   * @param {string} subject the URL; changing it discards the document
   * @param {unknown} version
   * @param {() => void} redraw must call this method again
   * @param {string} [suffix] appended to the URL, without counting as a change of URL
   */
  async follow(subject, version, redraw, suffix = "") {
    if (subject !== this.#subject) [this.document, this.failed] = [null, false];
    else if (this.#resting || (version === this.#version && !this.failed)) return;
    [this.#subject, this.#version, this.#resting] = [subject, version, true];
    const response = await fetch(subject + suffix, { signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => null);
    const document = response?.ok ? await response.json().catch(() => null) : null;
    if (subject !== this.#subject) return;
    this.status = response?.status ?? 0;
    this.document = document ?? this.document;
    this.failed = document === null;
    redraw();
    await pause(this.restMs);
    if (subject !== this.#subject) return;
    this.#resting = false;
    redraw();
  }
}

/** @param {number} ms */
function pause(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}
