// The page's side of the WebSocket: asks the question, keeps the picture. actors/web/portal/viewers.py has the protocol.
import { keepConnected } from "../socket.js";
/** @import { Picture, Question, Status } from "./types" */

/** Between two questions. The server refuses more than ten a second. */
const ASK_GAP_MS = 150;
/** The server sends its status every ten seconds. */
const SILENCE_MS = 30_000;
/** A replay's pace is measured over so many steps of its clock. */
const PACE_STEPS = 6;

export class Live {
  /** @type {Picture | null} Replaced with each frame, never changed. */
  picture = null;
  /** @type {Status | null} */
  status = null;
  /** @type {number | null} Since when the server or its cluster is out of reach. */
  lostSince = null;
  /** Why the server has closed the connection, if it said so. */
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
      opened: () => this.#askNow(),
      received: (frame) => {
        this.#take(frame);
        changed();
      },
      closed: (reason) => {
        this.lostSince ??= Date.now() / 1000;
        this.refusal = reason;
        changed();
      },
    });
  }

  /**
   * Ask another question. The picture stays, and is updated, until the answer is whole.
   * @param {Question} question
   */
  ask({ quantity, area }) {
    if (JSON.stringify({ quantity, area }) === JSON.stringify(this.#question)) return;
    this.#question = { quantity, area };
    clearTimeout(this.#askTimer);
    this.#askTimer = setTimeout(() => this.#askNow(), this.#askedAtMs + ASK_GAP_MS - performance.now());
  }

  /** Whether the picture is not yet that of the last question. */
  get asking() {
    return this.picture?.question !== this.#question;
  }

  /** How many seconds of readings pass in a second; null while their clock stands still. */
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
      const { others, note } = frame.all ? frame : this.picture;
      const rows = new Map(frame.all ? [] : this.picture?.rows);
      for (const row of frame.all ?? frame.new) rows.set(row[0], row);
      for (const name of frame.gone ?? []) rows.delete(name);
      if (frame.new && frame.clock !== this.picture?.clock) this.#noteStep(frame.clock);
      this.picture = { question: this.#answer.question, rows, others, note, clock: frame.clock };
    }
  }

  /** @param {number} clock */
  #noteStep(clock) {
    const earlier = this.#steps.filter((step) => step.clock < clock);
    this.#steps = [...earlier, { atMs: performance.now(), clock }].slice(-PACE_STEPS);
  }
}
