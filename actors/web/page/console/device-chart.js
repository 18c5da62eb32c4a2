// The chart of several attributes of one device, drawn by uPlot, with a table that is its legend and text alternative.

import { html, nothing } from "../vendor/lit-html.js";
import uPlot from "../vendor/uplot.js";
import { clock } from "./parts.js";

/** @typedef {{name: string, times: number[], values: number[], lows: number[], highs: number[]}} Line */

const HEIGHT = 280;
/** The lines differ in their dashes too, for those who cannot tell the colours apart. */
const DASHES = [[], [7, 4], [2, 3], [], [7, 4], [2, 3]];
export const LINES_MAX = DASHES.length;
const { format } = new Intl.NumberFormat("en", { maximumSignificantDigits: 6 });

/** Return each line's axis. A line gets the right one if it and the first line would flatten each other. @param {Line[]} lines */
function sidesOf(lines) {
  const ranges = lines.map(({ lows, highs }) => [Math.min(...lows), Math.max(...highs)]);
  const [low, high] = ranges[0];
  return ranges.map(([from, to]) => {
    const smaller = Math.min(to - from || Infinity, high - low || Infinity);
    return Math.max(to, high) - Math.min(from, low) > 8 * smaller ? "right" : "left";
  });
}

/** Return a line's columns for uPlot, with a break wherever readings are missing. @param {Line} line */
function columnsOf({ times, values, lows, highs }) {
  const gaps = times.slice(1).map((time, place) => time - times[place]);
  const usual = [...gaps].sort((a, b) => a - b)[Math.floor(gaps.length * 0.9)];
  const rows = times.flatMap((time, place) => {
    const row = [time, values[place], lows[place], highs[place]];
    return gaps[place] > 3 * usual ? [row, [time + usual, null, null, null]] : [row];
  });
  return [0, 1, 2, 3].map((column) => rows.map((row) => row[column]));
}

/** @param {number} time @param {number} stepS the distance between two labels */
function timeLabel(time, stepS) {
  const text = (/** @type {Intl.DateTimeFormatOptions} */ parts) => new Date(1000 * time).toLocaleString("en-GB", parts);
  if (stepS >= 28 * 86400) return text({ month: "short", year: "numeric" });
  if (stepS >= 86400) return text({ day: "numeric", month: "short" });
  if (stepS >= 3 * 3600) return text({ weekday: "short", hour: "2-digit", minute: "2-digit" });
  return text({ timeStyle: stepS < 60 ? "medium" : "short" });
}

class DeviceChart extends HTMLElement {
  /** @type {uPlot | null} */
  #plot = null;
  /** @type {Line[]} */
  #lines = [];
  #observer = new ResizeObserver(() => this.#draw());

  /** @param {Line[]} lines */
  set lines(lines) {
    if (lines === this.#lines) return;
    this.#lines = lines;
    if (this.#plot) this.#draw();
  }

  connectedCallback() {
    this.#observer.observe(this);
  }

  disconnectedCallback() {
    this.#observer.disconnect();
    this.#plot?.destroy();
    this.#plot = null;
  }

  #draw() {
    const style = getComputedStyle(this);
    const colour = (/** @type {string} */ name, opacity = "") => () => style.getPropertyValue(name) + opacity;
    const sides = sidesOf(this.#lines);
    const axis = { stroke: colour("--muted"), ticks: { show: false }, font: `11px ${style.fontFamily}` };
    const grid = { stroke: colour("--line"), width: 1 };
    const [pointed] = this.children;
    const joined = uPlot.join(/** @type {any} */ (this.#lines.map(columnsOf)));
    const [first, last] = [joined[0][0], joined[0][joined[0].length - 1]];
    /** @type {uPlot.Options} */
    const options = {
      width: this.clientWidth,
      height: HEIGHT,
      padding: [10, sides.includes("right") ? 0 : 28, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, points: { show: false } },
      scales: { x: { range: last - first < 10 ? [first - 5, last + 5] : [first, last] } },
      axes: [
        { ...axis, size: 26, space: 80, grid: { show: false }, values: (_, times, _axis, _space, stepS) => times.map((time) => timeLabel(time, stepS)) },
        { ...axis, scale: "left", size: 48, grid },
        { ...axis, scale: "right", size: 48, side: 1, grid: { show: false }, show: sides.includes("right") },
      ],
      series: [{}, ...sides.flatMap((scale, place) => [
        { scale, width: 2, stroke: colour(`--series-${place}`), dash: DASHES[place], points: { size: 4 } },
        ...[0, 1].map(() => ({ scale, width: 0, stroke: "transparent", points: { show: false } })),
      ])],
      bands: sides.map((_, place) => ({ series: [3 * place + 3, 3 * place + 2], fill: colour(`--series-${place}`, "30") })),
      hooks: {
        setCursor: [({ cursor: { idx }, data }) => {
          const values = this.#lines.map(({ name }, place) => [name, data[3 * place + 1][idx ?? -1]]);
          const texts = values.flatMap(([name, value]) => (typeof value === "number" ? [`${name} ${format(value)}`] : []));
          pointed.textContent = idx == null ? "" : [clock(data[0][idx]), ...texts].join(" · ");
        }],
      },
    };
    this.#plot?.destroy();
    this.#plot = new uPlot(options, joined, this);
  }
}

customElements.define("device-chart", DeviceChart);

/** @param {Line[]} lines each with at least one point */
export function linesView(lines) {
  const sides = sidesOf(lines);
  const row = (/** @type {Line} */ { name, lows, highs }, /** @type {number} */ place) => html`<tr>
    <th scope="row" class="series series-${place}">
      <bdi>${name}</bdi> ${sides[place] === "right" ? html`<span class="badge">right axis</span>` : nothing}
    </th>
    ${[Math.min(...lows), Math.max(...highs)].map((one) => html`<td class="number">${format(one)}</td>`)}
  </tr>`;
  return html`
    <device-chart role="img" aria-label="Chart of ${lines.map(({ name }) => name).join(", ")}" .lines=${lines}><p class="muted cut"></p></device-chart>
    <table class="lines" aria-label="Lines of the chart">
      <thead><tr><th>Line</th>${["Lowest", "Highest"].map((title) => html`<th class="number">${title}</th>`)}</tr></thead>
      <tbody>${lines.map(row)}</tbody>
    </table>`;
}
