// The station list, worst first. It makes the map's content accessible to keyboards and screen readers.
import { html } from "../vendor/lit-html.js";
import { classOf, excess, isBeyond, isProportional } from "./levels.js";
import { matching, searchField } from "./search.js";
import { flag, severeFirst, severityOf } from "./severity.js";
import { isCeiling } from "./summary.js";
import { POSITION, ageText, markText, say } from "./words.js";
/** @import { Choose, Mark, Scene } from "./types" */

const PAGE = 100;
const WALL_STATIONS = 3;

let length = PAGE;
/** @type {Map<string, number>} Each station's position when the list was last drawn. */
let places = new Map();

/**
 * @param {Scene} scene
 * @param {string | null} find
 * @param {Choose} choose
 */
export function stationList(scene, find, choose) {
  const found = matching(scene.marks, find);
  const marks = severeFirst(found);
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
  return html`${searchField(find, found, choose)}
    <ol class="stations">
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
  return html`<h3 class="eyebrow">${say(scene.states ? "stations" : !scene.limit || isCeiling(scene.limit) ? "worst" : "worst.range")}</h3>
    <ol class="stations">
      ${scene.marks.slice(0, WALL_STATIONS).map((mark) => html`<li class="row">${row(mark, scene)}</li>`)}
    </ol>`;
}

/** @param {Mark | undefined} mark */
export const customerOf = (mark) => (mark?.customer ? html` <small class="muted">${mark.customer}</small>` : "");

/**
 * @param {Mark} mark
 * @param {Scene} scene
 */
function row(mark, { quantity, now, marks }) {
  const { limit, value, state } = mark;
  // The nearer bound is in the middle of the bar. Without a limit, the highest value fills it.
  const share = limit && value !== null ? 0.5 + excess(value, limit) / (isProportional(limit) ? 2 : 3) : (value ?? 0) / (marks[0].value || 1);
  const bar = html`<span class="bar ${limit ? "limited" : ""}">
    <span class=${classOf(mark)} .style=${`width: ${100 * Math.min(1, Math.max(0, share))}%`}></span>
  </span>`;
  const lost = mark.lost && !mark.old ? say("position.lost", { age: ageText(now - mark.located) }) : "";
  const hasAge = mark.old || quantity.name === POSITION;
  const remark = hasAge ? ageText(Math.max(1, now - mark.time)) : lost || ((value ?? state) === null ? say("no-mean") : "");
  const side = (value ?? 0) < (limit?.low ?? -Infinity) ? "below" : "above";
  return html`<bdi class="cut">${flag(severityOf([mark]))}${mark.name}${customerOf(mark)}</bdi>
    ${remark || state !== null ? html`<span class="muted ${lost ? "" : "cut"}">${remark}</span>` : bar}
    <span class="pill ${classOf(mark)}">${markText(mark)}</span>
    <span class="spoken">${quantity.unit} ${isBeyond(mark) ? say(side) : ""}</span>`;
}
