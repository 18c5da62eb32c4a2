// The page header: title, connection state, and links to the wall display and other languages.
import { html } from "../vendor/lit-html.js";
import { addressOf } from "./choices.js";
import { account } from "./login.js";
import { LANGUAGES, durationText, language, say, timeText } from "./words.js";
/** @import { Live } from "./live.js" */
/** @import { Choices, Scene } from "./types" */

/**
 * @param {string} title
 * @param {Scene} scene
 * @param {Live} live
 * @param {Choices} choices
 * @param {{ paused: boolean, toggle: () => void }} pause
 */
export function header(title, scene, live, choices, pause) {
  const [tone, state] = pause.paused ? ["warn", say("status.paused")] : connection(scene, live);
  const clock = scene.picture?.clock ?? null;
  const { delivered, matchers } = live.status?.demo ?? {};
  const links = html`<nav aria-label=${say("page")}>
    <button @click=${pause.toggle}>${say(pause.paused ? "resume" : "pause")}</button>
    <a class="to-wall" href=${addressOf({ ...choices, station: null, alarms: false, wall: true })}>${say("wall")}</a>
    ${[...LANGUAGES].map(([lang, name]) =>
      lang === language ? "" : html`<a lang=${lang} href=${addressOf({ ...choices, lang })}>${name}</a>`,
    )}
    ${account()}
  </nav>`;
  return html`<header class="top">
    <img src=${new URL("../icon.svg", import.meta.url).href} alt="" />
    <h1><bdi>${title}</bdi></h1>
    <p class="state">
      ${clock === null ? "" : html`<span class="clock">${timeText(clock, "full")}</span>`}
      <span class="status ${tone}">${state}</span>
      ${delivered ? html`<span class="chip delivered">${say("demo.delivered", { count: delivered })}</span>` : ""}
      ${matchers ? html`<span class="chip">${say("demo.matchers", { count: matchers })}</span>` : ""}
    </p>
    ${choices.wall ? "" : links}
  </header>`;
}

/**
 * Return the CSS class and the text for the state of the connection.
 * @param {Scene} scene
 * @param {Live} live
 */
export function connection({ picture, past }, { status, lostSince, refusal, pace }) {
  if (refusal) return ["bad", say("status.turned-away", { reason: refusal })];
  if (status?.demo && !status.demo.matchers) return ["warn", say("status.starting")];
  if (status?.cluster === "refused") return ["bad", say("status.refused")];
  if (lostSince !== null) return ["bad", say("status.lost", { time: timeText(lostSince, "time") })];
  if (!picture) return ["warn", say("status.connecting")];
  if (status?.late) return ["warn", say("status.late")];
  if (!past) return ["good", say("status.live")];
  return pace ? ["good", say("status.replay", { pace: durationText(pace) })] : ["warn", say("status.past")];
}
