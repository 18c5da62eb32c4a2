// The chart of several attributes of one device, drawn by uPlot, with a table that is its legend and text alternative.

import { html, nothing } from "../vendor/lit-html.js";
import uPlot from "../vendor/uplot.js";
import { choose } from "./address.js";
import { clock } from "./parts.js";

/**
 * @typedef {{name: string, times: number[], values: number[], lows: number[], highs: number[], states?: string[]}} Line
 * @typedef {{condition: string, attribute: string, operator: string, value: any}} Threshold
 * @typedef {{lines: Line[], range: [number, number], margins: number[], thresholds: Threshold[]}} Plot
 */

const HEIGHT = 280;
/** The lines differ in their dashes too, for those who cannot tell the colours apart. */
const DASHES = [[], [7, 4], [2, 3], [], [7, 4], [2, 3]];
export const LINES_MAX = DASHES.length;
const { format } = new Intl.NumberFormat("en", { maximumSignificantDigits: 15 });
const LABEL_CHARACTERS = 18;

/** Print a number with all its digits. A mean gets only those that its range supports. @param {number} value */
function exact(value, range = 0) {
  if (range) value = Number(value.toFixed(Math.min(Math.max(2 - Math.floor(Math.log10(range)), 0), 20)));
  return value && Math.abs(Math.log10(Math.abs(value)) - 4) > 11 ? Number(value.toPrecision(15)).toExponential() : format(value);
}

/** Return the pixels that the labels of these lines' axis need. @param {Line[]} lines */
function marginOf(lines) {
  const lengths = lines.flatMap(({ states, lows, highs }) => {
    const [low, high] = [Math.min(...lows), Math.max(...highs)];
    return states?.map((one) => Math.min(one.length, LABEL_CHARACTERS)) ?? [low, high].map((one) => exact(one, high - low).length + 2);
  });
  return 10 + 7 * Math.max(3, ...lengths);
}

/** Return each line's axis. A line gets the right one if it and the first line would flatten each other. @param {Line[]} lines */
function sidesOf(lines) {
  const ranges = lines.map(({ lows, highs }) => [Math.min(...lows), Math.max(...highs)]);
  const [low, high] = ranges[0] ?? [];
  return ranges.map(([from, to]) => {
    const smaller = Math.min(to - from || Infinity, high - low || Infinity);
    return Math.max(to, high) - Math.min(from, low) > 8 * smaller ? "right" : "left";
  });
}

/** Return a line's columns for uPlot, with a break wherever readings are missing. @param {Line} line */
function columnsOf({ times, values, lows, highs, states }) {
  const gaps = times.slice(1).map((time, place) => time - times[place]);
  const usual = [...gaps].sort((a, b) => a - b)[Math.floor(gaps.length * 0.9)];
  const rows = times.flatMap((time, place) => {
    const row = [time, values[place], lows[place], highs[place]];
    return !states && gaps[place] > 3 * usual ? [row, [time + usual, null, null, null]] : [row]; // a state lasts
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
  /** @type {Plot} */
  #shown = { lines: [], range: [0, 0], margins: [], thresholds: [] };
  #observer = new ResizeObserver(() => this.#plot?.width === this.clientWidth || this.#draw());

  /** @param {Plot} plot */
  set plot(plot) {
    // A new reading must not interrupt the drag that selects a period.
    if (this.#plot?.select.width || JSON.stringify(plot) === JSON.stringify(this.#shown)) return;
    this.#shown = plot;
    this.style.setProperty("--height", `${this.#height}px`);
    if (this.#plot) this.#draw();
  }

  get #height() {
    const [{ states }] = this.#shown.lines;
    return states ? 44 + 20 * states.length : HEIGHT;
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
    const { lines, range, margins, thresholds } = this.#shown;
    const [{ states }] = lines;
    const sides = sidesOf(lines);
    /** @type {uPlot.Axis} */
    const labels = states
      ? { splits: [...states.keys()], values: states.map((one) => one.slice(0, LABEL_CHARACTERS)), space: 1 }
      : { values: (_, ticks) => ticks.map((one) => exact(one)) };
    const axis = { stroke: colour("--muted"), ticks: { show: false }, font: `11px ${style.fontFamily}` };
    const grid = { stroke: colour("--line"), width: 1 };
    const [pointed] = this.children;
    const joined = uPlot.join(/** @type {any} */ (lines.map(columnsOf)));
    /** @type {uPlot.Options} */
    const options = {
      width: this.clientWidth,
      height: this.#height,
      padding: [10, sides.includes("right") ? 0 : margins[1], 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { setScale: false, dist: 8 }, points: { show: false } },
      scales: { x: { range }, left: states ? { range: [-0.5, states.length - 0.5] } : {} },
      axes: [
        { ...axis, size: 26, space: 80, grid: { show: false }, values: (_, times, _axis, _space, stepS) => times.map((time) => timeLabel(time, stepS)) },
        { ...axis, ...labels, scale: "left", size: margins[0], grid },
        { ...axis, ...labels, scale: "right", size: margins[1], side: 1, grid: { show: false }, show: sides.includes("right") },
      ],
      series: [{}, ...sides.flatMap((scale, place) => [
        { scale, width: 2, stroke: colour(`--series-${place}`), dash: DASHES[place], points: { size: 4 },
          ...(states && { stroke: colour("--muted"), paths: uPlot.paths.stepped?.({ align: 1 }) }) },
        ...[0, 1].map(() => ({ scale, width: 0, stroke: "transparent", points: { show: false } })),
      ])],
      bands: states ? [] : sides.map((_, place) => ({ series: [3 * place + 3, 3 * place + 2], fill: colour(`--series-${place}`, "30") })),
      hooks: {
        setSelect: [(plot) => {
          const [from, to] = [0, plot.select.width].map((offset) => plot.posToVal(plot.select.left + offset, "x"));
          plot.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false);
          if (from < to) choose({ from: String(Math.floor(from)), to: String(Math.ceil(to)) });
        }],
        draw: [(plot) => {
          const { ctx, bbox } = plot;
          ctx.save();
          for (const { attribute, value } of thresholds) {
            const place = lines.findIndex(({ name }) => name === attribute);
            const y = place < 0 ? NaN : plot.valToPos(Number(value), sides[place], true);
            ctx.fillStyle = colour(`--series-${place}`)();
            if (y >= bbox.top && y <= bbox.top + bbox.height) ctx.fillRect(bbox.left, y, bbox.width, devicePixelRatio);
          }
          ctx.restore();
        }],
        setCursor: [({ cursor: { idx }, data }) => {
          const texts = lines.flatMap(({ name }, place) => {
            const [value, low, high] = [1, 2, 3].map((column) => data[3 * place + column][idx ?? -1]);
            return value == null ? [] : [`${name} ${states?.[value] ?? exact(value, Number(high) - Number(low))}`];
          });
          pointed.textContent = idx == null ? (states ? lines[0].name : "") : [clock(data[0][idx]), ...texts].join(" · ");
        }],
      },
    };
    this.#plot?.destroy();
    this.#plot = new uPlot(options, joined, this);
    pointed.textContent = states ? lines[0].name : "";
  }
}

customElements.define("device-chart", DeviceChart);

/**
 * Draw the numbers in one plot, and each state in its own below it, over the same times.
 * @param {Line[]} all each with at least one point @param {[number, number] | null} period @param {Threshold[]} thresholds
 */
export function linesView(all, period, thresholds) {
  const [lines, states] = [all.filter((one) => !one.states), all.filter((one) => one.states)];
  const sides = sidesOf(lines);
  const right = lines.filter((_, place) => sides[place] === "right");
  const margins = [all.filter((one) => !right.includes(one)), right].map(marginOf);
  const times = all.flatMap((one) => one.times);
  const [first, last] = [Math.min(...times), Math.max(...times)];
  const range = period ?? (last - first < 10 ? [first - 5, last + 5] : [first, last]);
  const plotView = (/** @type {Line[]} */ lines) => html`<device-chart role="img"
    aria-label="Chart of ${lines.map(({ name, states }) => (states ? `${name}: ${states.join(", ")}` : name)).join(", ")}"
    .plot=${{ lines, range, margins, thresholds: lines[0].states ? [] : thresholds }}><p class="muted cut"></p></device-chart>`;
  const row = (/** @type {Line} */ { name, lows, highs }, /** @type {number} */ place) => html`<tr>
    <th scope="row" class="series series-${place}">
      <bdi>${name}</bdi> ${sides[place] === "right" ? html`<span class="badge">right axis</span>` : nothing}
      ${thresholds.filter((one) => one.attribute === name).map(({ condition, operator, value }) =>
        html`<span class="badge"><bdi>${condition}</bdi> ${operator} ${value}</span> `)}
    </th>
    ${[Math.min(...lows), Math.max(...highs)].map((one) => html`<td class="number">${exact(one)}</td>`)}
  </tr>`;
  return html`
    ${lines.length ? plotView(lines) : nothing} ${states.map((one) => plotView([one]))}
    <table class="lines" aria-label="Lines of the chart" ?hidden=${!lines.length}>
      <thead><tr><th>Line</th>${["Lowest", "Highest"].map((title) => html`<th class="number">${title}</th>`)}</tr></thead>
      <tbody>${lines.map(row)}</tbody>
    </table>`;
}
