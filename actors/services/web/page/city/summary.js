// The summary sentence above the map, and the colour legend.
import { html } from "../vendor/lit-html.js";
import { STEPS, isBeyond, isCurrent, isProportional, stateClass } from "./levels.js";
import { POSITION, boundsText, exact, nameOf, say, stateText } from "./words.js";
/** @import { Limit, Mark, Scene, State } from "./types" */

/** The number of different states that the sentence and the legend name. */
const STATES_NAMED = 6;

/**
 * Return the current states with their numbers of stations, most frequent first.
 * @param {Mark[]} marks
 */
function stateCounts(marks) {
  /** @type {Map<State, number>} */
  const counts = new Map();
  for (const { state, old } of marks) if (state !== null && !old) counts.set(state, (counts.get(state) ?? 0) + 1);
  return [...counts].sort((a, b) => b[1] - a[1]);
}

/**
 * Return whether a limit is one upper bound for all stations.
 * @param {Limit} limit
 */
export const isCeiling = ({ low, groups }) => low === null && !groups.length;

/**
 * Return "3 of 24 stations are above 200 µg/m³".
 * @param {Scene} scene
 */
export function sentence({ picture, marks, limit, quantity, states }) {
  if (!marks.length) return say(picture?.question.area ? "sentence.none-here" : "sentence.waiting");
  const total = marks.filter(isCurrent).length;
  if (!total) return say(marks.every(({ old }) => old) ? "sentence.all-old" : "sentence.no-mean");
  if (states && quantity.name !== POSITION) {
    const counts = stateCounts(marks).map(([state, count]) => `${stateText(state)}:\u00a0${exact(count)}`);
    return [...counts.slice(0, STATES_NAMED), ...(counts.length > STATES_NAMED ? ["…"] : [])].join(" · ");
  }
  const compared = marks.filter((mark) => isCurrent(mark) && mark.limit).length;
  if (!limit || !compared) return say("sentence.reporting", { count: total });
  const values = { count: marks.filter(isBeyond).length, total: compared, limit: `${exact(limit.value ?? 0)}\u00a0${quantity.unit}` };
  if (compared > 1) return say(isCeiling(limit) ? "sentence.above" : "sentence.outside", values).trim();
  const single = marks.length === 1 ? "sentence.only" : "sentence.one";
  return say(isCeiling(limit) ? single : `${single}-outside`, values).trim();
}

/**
 * List the bounds that apply to the stations on the map.
 * @param {Scene} scene
 */
function boundsInUse({ marks, limit, quantity }) {
  if (!limit || isCeiling(limit)) return "";
  const listed = (limit.low ?? limit.value) === null ? limit.groups : [limit, ...limit.groups];
  const used = listed.filter(({ name }) => marks.some((mark) => mark.limit?.name === name));
  const unlimited = marks.filter((mark) => !mark.limit).length;
  return html`<ul class="bounds">
    ${used.map((one) => html`<li><bdi>${one.name}</bdi> <b>${boundsText(one)}\u00a0${quantity.unit}</b></li>`)}
    ${unlimited ? html`<li>${say("limit.none-for", { count: unlimited })}</li>` : ""}
  </ul>`;
}

/**
 * Describe a limit's source and averaging period.
 * @param {Limit} limit
 */
export const limitText = ({ source, hours }) => `${source ?? say("limit.own")}, ${say("mean", { count: hours })}`;

/** @param {Scene} scene @param {unknown} alarms */
export function summary(scene, alarms) {
  const { picture, marks, limit, quantity } = scene;
  const left = marks.filter((mark) => !isCurrent(mark)).length;
  const note = picture?.note ?? (picture && !picture.question.area && !marks.length ? "empty" : null);
  return html`<section class="summary card" aria-labelledby="sentence">
    <p class="eyebrow"><bdi>${nameOf(quantity.name)}</bdi></p>
    <h2 id="sentence">${sentence(scene)}</h2>
    ${boundsInUse(scene)}
    <p class="muted">${limit ? `${limitText(limit)}.` : ""} ${left ? say("not-counted", { count: left }) : ""}</p>
    ${!limit && !scene.states && quantity.limits.length ? html`<p class="muted">${say("note.no-means", { count: quantity.limits[0].hours })}</p>` : ""}
    ${note ? html`<p class="muted">${say(`note.${note}`)}</p>` : ""}
    ${alarms}
  </section>`;
}

/** @param {Scene} scene */
export function legend({ limit, quantity, marks, states }) {
  /** @type {string[][]} */
  let keys;
  if (states && quantity.name !== POSITION) {
    keys = stateCounts(marks).slice(0, STATES_NAMED).map(([state]) => [stateClass(state, quantity.name), stateText(state)]);
  } else if (limit) {
    const steps = STEPS.map((step) => exact(step * (limit.value ?? 0)));
    const numbers = [...steps.map((step) => `≤ ${step}`), `> ${steps[2]} ${quantity.unit}`];
    const inNumbers = isCeiling(limit) && isProportional(limit);
    keys = numbers.map((label, level) => [`level-${level}`, inNumbers ? label : say(`legend.level-${level}`)]);
  } else {
    return "";
  }
  return html`<ul class="legend" aria-label=${say("legend")}>
    ${keys.map(([colour, label]) => html`<li><span class="disc ${colour}"></span><bdi class="cut">${label}</bdi></li>`)}
    <li><span class="disc old"></span>${say("legend.old")}</li>
  </ul>`;
}
