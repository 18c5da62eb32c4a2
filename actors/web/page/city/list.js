// The station list, worst first. It makes the map's content accessible to keyboards and screen readers.
import { html } from "../vendor/lit-html.js";
import { classOf, isAbove } from "./levels.js";
import { ageText, rounded, say } from "./words.js";
/** @import { Choose, Mark, Scene } from "./types" */

const PAGE = 100;
const WALL_STATIONS = 3;

let length = PAGE;
/** @type {Map<string, number>} Each station's position when the list was last drawn. */
let places = new Map();

/**
 * @param {Scene} scene
 * @param {Choose} choose
 */
export function stationList(scene, choose) {
  const marks = [...scene.marks];
  // Freeze the order while the list is hovered or focused, so that a click opens the intended station.
  const pointed = matchMedia("(hover: hover)").matches && document.querySelector(".stations:hover");
  if (pointed || document.querySelector(".stations :focus-visible")) {
    marks.sort((a, b) => (places.get(a.name) ?? places.size) - (places.get(b.name) ?? places.size));
  }
  places = new Map(marks.map(({ name }, place) => [name, place]));
  const showMore = () => {
    length += PAGE;
    choose({});
  };
  return html`<ol class="stations">
      ${marks.slice(0, length).map(
        (mark) => html`<li>
          <button class="row" value=${mark.name} @click=${() => choose({ station: mark.name })}>${row(mark, scene)}</button>
        </li>`,
      )}
    </ol>
    ${marks.length > length ? html`<button @click=${showMore}>${say("more")}</button>` : ""}`;
}

/**
 * Return the worst stations, for a wall display.
 * @param {Scene} scene
 */
export function worstStations(scene) {
  return html`<h3 class="eyebrow">${say("worst")}</h3>
    <ol class="stations">
      ${scene.marks.slice(0, WALL_STATIONS).map((mark) => html`<li class="row">${row(mark, scene)}</li>`)}
    </ol>`;
}

/**
 * @param {Mark} mark
 * @param {Scene} scene
 */
function row(mark, { limit, quantity, now, marks }) {
  // The limit is in the middle of the bar. Without one, the highest value fills it.
  const whole = limit ? 2 * limit.value : marks[0].value || 1;
  const percent = 100 * Math.min(1, Math.max(0, (mark.value ?? 0) / whole));
  const bar = html`<span class="bar ${limit ? "limited" : ""}">
    <span class=${classOf(mark)} .style=${`width: ${percent}%`}></span>
  </span>`;
  const remark = mark.old ? ageText(now - mark.time) : mark.value === null ? say("no-mean") : "";
  return html`<bdi class="cut">${mark.name}</bdi>
    ${remark ? html`<span class="muted cut">${remark}</span>` : bar}
    <span class="pill ${classOf(mark)}">${rounded(mark.value, limit?.value)}</span>
    <span class="spoken">${quantity.unit} ${isAbove(mark) ? say("above") : ""}</span>`;
}
