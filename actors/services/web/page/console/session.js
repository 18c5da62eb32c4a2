// The console's requests to the server (actors/services/web/console/routes.py), and the key or token that they carry.

import { storedToken, storeToken } from "../account.js";

const WAIT_LIMIT_MS = 30_000;
export const NO_ANSWER = "the web process does not answer";

/** Aborts the queries in flight. A change is never aborted, because it may have been made. */
let queries = new AbortController();

export const session = {
  token: storedToken(),
  /** @type {{error: string, users: boolean} | null} why the token was refused, and whether user logins exist */
  denied: null,
  /** @type {any} the answer to `about` */
  about: null,
  /** Draws the page; main.js sets it. */
  redraw() {},
};

/** Use this key or token from now on, in this tab. @param {string} token */
export function setToken(token) {
  Object.assign(session, { token, denied: null, about: null });
  storeToken(token);
}

/** @param {string} name @param {object} body @param {AbortSignal} signal */
export function post(name, body, signal) {
  const headers = { "X-Kittiwake-Token": encodeURIComponent(session.token), "Content-Type": "application/json" };
  return fetch(`cluster/${name}`, { method: "POST", headers, body: JSON.stringify(body), signal });
}

/** Return the JSON of a response; any other text is an error. @param {Response} response @returns {Promise<any>} */
export async function documentOf(response) {
  if (response.headers.get("Content-Type")?.includes("json")) return response.json();
  if (response.status >= 502) return { error: NO_ANSWER }; // a proxy's error page
  return { error: (await response.text()).slice(0, 300) || `status ${response.status}` };
}

/**
 * Return the server's answer, or `{error}`.
 * @param {string} name
 * @param {object} body
 * @param {AbortSignal[]} signals end the request early
 * @returns {Promise<any>}
 */
export async function ask(name, body = {}, signals = []) {
  const token = session.token;
  try {
    const response = await post(name, body, AbortSignal.any([AbortSignal.timeout(WAIT_LIMIT_MS), ...signals]));
    const answer = await documentOf(response);
    if (response.status === 403 && "users" in answer && token === session.token) session.denied = answer;
    return answer;
  } catch {
    return { error: NO_ANSWER };
  }
}

/** Give up the queries in flight, whose connections are dead, so that their screens report that and ask again. */
export function abandonQueries() {
  queries.abort();
  queries = new AbortController();
}

/** Holds the response to the latest request of one kind. Requests run one at a time; stale responses are dropped. */
export class Query {
  /** @type {any} the last response; kept if the same request later fails */
  data = null;
  /** @type {{error: string, position?: number} | null} */
  failure = null;
  /** @type {any} the request that `data` and `failure` belong to */
  answered = null;
  busy = false;
  #wanted = {};
  #running = Promise.resolve();

  /** @param {string} name */
  constructor(name) {
    this.name = name;
  }

  /** Whether `data` and `failure` belong to an older request than the latest. */
  get outdated() {
    return !same(this.answered, this.#wanted);
  }

  /** Send the request. Redraw and resolve when its response arrives, or that of a later one. @param {object} question */
  load(question = {}) {
    this.#wanted = question;
    if (!this.busy) this.#running = this.#run();
    return this.#running;
  }

  async #run() {
    this.busy = true;
    let question, answer;
    do {
      question = this.#wanted;
      answer = await ask(this.name, question, [queries.signal]);
    } while (!same(question, this.#wanted));
    this.failure = answer.error ? answer : null;
    if (!answer.error) this.data = answer;
    else if (this.outdated) this.data = null;
    this.answered = question;
    this.busy = false;
    session.redraw();
  }
}

/** A change that the user asks for, such as saving a form. It is sent once, however often its button is pressed. */
export class Change {
  /** @type {any} the response to the last attempt, if that has succeeded */
  data = null;
  /** @type {{error: string, position?: number} | null} */
  failure = null;
  /** @type {any} the request of the running or last attempt */
  answered = null;
  busy = false;

  /** @param {string} name */
  constructor(name) {
    this.name = name;
  }

  /** Send the change, refresh the screen, and return whether it was made. @param {object} request */
  async send(request) {
    if (this.busy) return false;
    Object.assign(this, { busy: true, data: null, failure: null, answered: request });
    session.redraw();
    const answer = await ask(this.name, request);
    // This error stays after the server has returned, and the change may have been made.
    if (answer.error === NO_ANSWER) answer.error = "the web process did not answer; check whether the change was made";
    Object.assign(this, { busy: false }, answer.error ? { failure: answer } : { data: answer });
    dispatchEvent(new Event("chosen"));
    return !answer.error;
  }
}

/** @param {unknown} one @param {unknown} other */
const same = (one, other) => JSON.stringify(one) === JSON.stringify(other);
