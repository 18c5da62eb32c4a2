// JSON from the server.

const TIMEOUT_MS = 15_000;
const RETRY_MS = 2000;

/**
 * Return a JSON document that the page cannot do without. Tries until it comes: nobody reloads a wall display.
 * @param {string | URL} url
 * @returns {Promise<any>}
 */
export async function fetchPatiently(url) {
  for (;;) {
    try {
      const response = await fetch(url);
      if (response.ok) return await response.json();
    } catch {
      // The server is away for the moment.
    }
    await pause(RETRY_MS);
  }
}

/** A JSON document that is fetched again when the live data have changed, at most once in a while. */
export class Refreshed {
  /** @type {any} The last answer about the present subject; null before the first. */
  document = null;
  failed = false;
  #subject = "";
  /** @type {unknown} */
  #version = null;
  #resting = false;

  /** @param {number} restMs the least time between two requests about one subject */
  constructor(restMs) {
    this.restMs = restMs;
  }

  /**
   * Fetch if the subject is new, or if the version is and the rest is over.
   * @param {string} subject the address; another one discards the document
   * @param {unknown} version
   * @param {() => void} redraw is to call this again
   * @param {string} [suffix] for the address, without making it another subject
   */
  async follow(subject, version, redraw, suffix = "") {
    if (subject !== this.#subject) [this.document, this.failed] = [null, false];
    else if (this.#resting || (version === this.#version && !this.failed)) return;
    [this.#subject, this.#version, this.#resting] = [subject, version, true];
    const document = await fetch(subject + suffix, { signal: AbortSignal.timeout(TIMEOUT_MS) })
      .then((response) => (response.ok ? response.json() : null))
      .catch(() => null);
    if (subject !== this.#subject) return;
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
