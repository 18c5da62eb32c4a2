// The map's WebSocket client: sends queries and tracks the picture. Protocol: actors/services/web/portal/viewers.py.
import { keepConnected } from "../socket.js";
import { checkSession } from "./login.js";
/** @import { Picture, Question, Status } from "./types" */

/** Minimum interval between queries. The server refuses more than ten per second. */
const ASK_GAP_MS = 150;
/** The connection counts as lost after this long without a frame. The server sends its status every three seconds. */
const SILENCE_MS = 8000;
/** Number of clock updates over which a replay's speed is measured. */
const PACE_STEPS = 6;

export class Live {
  /** @type {Picture | null} Replaced with each frame, never changed. */
  picture = null;
  /** @type {Status | null} */
  status = null;
  /** @type {number | null} When the server or its cluster became unreachable. */
  lostSince = null;
  /** The reason in the server's close frame, if any. */
  refusal = "";

  /** @type {Map<number, Question>} */
  #unanswered = new Map();
  /** @type {{ picture: number, question: Question } | null} */
  #answer = null;
  /** @type {{ atMs: number, clock: number }[]} */
  #steps = [];
  #asks = 0;
  #askedAtMs = -Infinity;
  #askTimer = 0;
  #question;
  #send;

  /**
   * @param {Question} question
   * @param {() => void} changed called after each frame, and when the connection is lost
   */
  constructor({ quantity, area }, changed) {
    this.#question = { quantity, area };
    this.#send = keepConnected("live", {
      silenceMs: SILENCE_MS,
      opened: () => {
        if (this.status) checkSession(); // a restarted server may have other rules for logins
        this.#askNow();
      },
      fellSilent: () => {
        this.lostSince ??= (Date.now() - SILENCE_MS) / 1000;
        changed();
      },
      received: (frame) => {
        this.#take(frame);
        changed();
      },
      closed: (reason) => {
        this.lostSince ??= Date.now() / 1000;
        this.refusal = reason;
        checkSession();
        changed();
      },
    });
  }

  /**
   * Send a new query. The current picture keeps updating until the new one is complete.
   * @param {Question} question
   */
  ask({ quantity, area }) {
    if (JSON.stringify({ quantity, area }) === JSON.stringify(this.#question)) return;
    this.#question = { quantity, area };
    clearTimeout(this.#askTimer);
    this.#askTimer = setTimeout(() => this.#askNow(), this.#askedAtMs + ASK_GAP_MS - performance.now());
  }

  /** Whether the latest query is still unanswered. */
  get asking() {
    return this.picture?.question !== this.#question;
  }

  /** The replay speed as a multiple of real time; null while the readings' clock is stopped. */
  get pace() {
    const steps = this.#steps;
    if (steps.length < 3) return null;
    const [first, last] = [steps[0], steps[steps.length - 1]];
    const spanMs = last.atMs - first.atMs;
    const stopped = performance.now() - last.atMs > Math.max(3000, spanMs);
    return stopped || !spanMs ? null : (1000 * (last.clock - first.clock)) / spanMs;
  }

  #askNow() {
    this.#askedAtMs = performance.now();
    this.#unanswered.set(++this.#asks, this.#question);
    this.#send({ ask: this.#asks, ...this.#question });
  }

  /** @param {any} frame */
  #take(frame) {
    if (frame.status) {
      this.status = frame.status;
      this.refusal = "";
      if (frame.status.cluster === "connected") this.lostSince = null;
      else if (frame.status.cluster !== "connecting") this.lostSince ??= Date.now() / 1000;
    } else if (frame.ask) {
      const question = this.#unanswered.get(frame.ask);
      if (question) this.#answer = { picture: frame.picture, question };
      for (const ask of this.#unanswered.keys()) if (ask <= frame.ask) this.#unanswered.delete(ask);
    } else if (this.#answer && frame.picture === this.#answer.picture) {
      const { others: known, note } = frame.all ? frame : this.picture;
      const others = frame.moved ? [...new Map([...known, ...frame.moved].map((one) => [one[0], one])).values()] : known;
      const rows = new Map(frame.all ? [] : this.picture?.rows);
      for (const row of frame.all ?? frame.new) rows.set(row[0], row);
      for (const name of frame.gone ?? []) rows.delete(name);
      if (frame.new && frame.clock !== this.picture?.clock) this.#noteStep(frame.clock);
      this.picture = { question: this.#answer.question, rows, others, note, clock: frame.clock, replay: frame.replay };
    }
  }

  /** @param {number} clock */
  #noteStep(clock) {
    const earlier = this.#steps.filter((step) => step.clock < clock);
    this.#steps = [...earlier, { atMs: performance.now(), clock }].slice(-PACE_STEPS);
  }
}
