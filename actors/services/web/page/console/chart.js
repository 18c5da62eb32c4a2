// A chart of two lines over time, the first filled and the second dashed, drawn by uPlot.

import { html } from "../vendor/lit-html.js";
import uPlot from "../vendor/uplot.js";
import { compact, percent } from "./parts.js";

/**
 * @typedef {object} Line
 * @property {string} label
 * @property {(number | null)[]} values
 * @property {"rate" | "share" | "slices"} scale
 */

const HEIGHT = 150;

class TimeChart extends HTMLElement {
  /** @type {any} */
  #plot = null;
  /** @type {[number[], ...Line[]]} */
  #lines = [[]];
  #observer = new ResizeObserver(() => this.#draw());

  /** @param {[number[], Line, Line]} lines the times in seconds, and the lines */
  set lines(lines) {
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
    const [times, ...lines] = this.#lines;
    /** @type {any} */
    const data = [times, ...lines.map((line) => line.values)];
    this.#plot ??= new uPlot(this.#options(lines), data, this);
    this.#plot.setSize({ width: this.clientWidth, height: HEIGHT });
    this.#plot.setData(data);
  }

  /** @param {Line[]} lines @returns {any} */
  #options(lines) {
    const colour = (/** @type {string} */ name) => () => getComputedStyle(this).getPropertyValue(name);
    const format = (/** @type {string} */ scale) => (scale === "share" ? percent : compact);
    const labels = (/** @type {(value: number) => string} */ text) =>
      (/** @type {unknown} */ _, /** @type {number[]} */ values) => values.map(text);
    /** @type {(plot: unknown, low: number, high: number) => number[]} */
    const fromZero = (_plot, _low, high) => [0, Math.floor(high * 1.1) + 1];
    const axis = { stroke: colour("--muted"), ticks: { show: false }, font: `11px ${getComputedStyle(this).fontFamily}` };
    return {
      width: this.clientWidth,
      height: HEIGHT,
      legend: { show: false },
      cursor: { show: false },
      scales: { share: { range: [0, 1] }, rate: { range: fromZero }, slices: { range: fromZero } },
      axes: [
        { ...axis, size: 24, space: 70, grid: { show: false }, values: labels((time) => new Date(1000 * time).toLocaleTimeString("en-GB")) },
        ...[...new Set(lines.map((line) => line.scale))].map((scale, place) => ({
          ...axis,
          scale,
          size: 42,
          space: 24,
          values: labels(format(scale)),
          grid: { show: !place, stroke: colour("--line"), width: 1 },
          ...(place ? { side: 1, stroke: colour("--warn"), size: 24, incrs: [1, 2, 5, 10, 20, 50, 100, 500] } : {}),
        })),
      ],
      series: [
        {},
        ...lines.map(({ label, scale }, place) => ({
          label,
          scale,
          width: 2,
          points: { show: false },
          ...(place ? { stroke: colour("--warn"), dash: [6, 4] } : { stroke: colour("--accent"), fill: "#2b79b326" }),
          ...(scale === "slices" ? { paths: uPlot.paths.stepped?.({ align: 1 }) } : {}),
        })),
      ],
    };
  }
}

customElements.define("time-chart", TimeChart);

/** @param {string} spoken the chart's text alternative @param {number[]} times @param {Line[]} lines */
export const chartView = (spoken, times, ...lines) => html`
  <time-chart role="img" aria-label=${spoken} .lines=${[times, ...lines]}></time-chart>
  <p class="legend" aria-hidden="true">${lines.map(({ label }) => html`<span>${label}</span>`)}</p>`;
