// The summary sentence above the map, and the colour legend.
import { html } from "../vendor/lit-html.js";
import { STEPS, isAbove, isCurrent } from "./levels.js";
import { exact, nameOf, say } from "./words.js";
/** @import { Limit, Scene } from "./types" */

/**
 * Return "3 of 24 stations are above 200 µg/m³".
 * @param {Scene} scene
 */
export function sentence({ picture, marks, limit, quantity }) {
  if (!marks.length) return say(picture?.question.area ? "sentence.none-here" : "sentence.waiting");
  const total = marks.filter(isCurrent).length;
  if (!total) return say(marks.every(({ old }) => old) ? "sentence.all-old" : "sentence.no-mean");
  if (!limit) return say("sentence.reporting", { count: total });
  const values = { count: marks.filter(isAbove).length, total, limit: `${exact(limit.value)}\u00a0${quantity.unit}` };
  return say(total === 1 ? "sentence.only" : "sentence.above", values).trim();
}

/**
 * Describe a limit's source and averaging period.
 * @param {Limit} limit
 */
export const limitText = ({ source, hours }) => `${source ?? say("limit.own")}, ${say("mean", { count: hours })}`;

/** @param {Scene} scene */
export function summary(scene) {
  const { picture, marks, limit, quantity } = scene;
  const left = marks.filter((mark) => !isCurrent(mark)).length;
  const note = picture?.note ?? (picture && !picture.question.area && !marks.length ? "empty" : null);
  return html`<section class="summary card" aria-labelledby="sentence">
    <p class="eyebrow"><bdi>${nameOf(quantity.name)}</bdi></p>
    <h2 id="sentence">${sentence(scene)}</h2>
    <p class="muted">${limit ? `${limitText(limit)}.` : ""} ${left ? say("not-counted", { count: left }) : ""}</p>
    ${note ? html`<p class="muted">${say(`note.${note}`)}</p>` : ""}
  </section>`;
}

/** @param {Scene} scene */
export function legend({ limit, quantity }) {
  if (!limit) return "";
  const steps = STEPS.map((step) => exact(step * limit.value));
  const labels = [...steps.map((step) => `≤ ${step}`), `> ${steps[2]} ${quantity.unit}`];
  return html`<ul class="legend" aria-label=${say("legend")}>
    ${labels.map((label, level) => html`<li><span class="disc level-${level}"></span>${label}</li>`)}
    <li><span class="disc old"></span>${say("legend.old")}</li>
  </ul>`;
}
