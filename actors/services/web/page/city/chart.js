// The chart of a station's history. This is the only file of the live map that uses uPlot.
import uPlot from "../vendor/uplot.js";
import { exact, isPollutant, rounded, timeText, timeZone } from "./words.js";

/** @typedef {[time: number, value: number, lowest?: number, highest?: number]} Point */

const HEIGHT = 180;
const HOUR_S = 3600;
const DAY_S = 86_400;
const FONT = "12px Inter, system-ui, sans-serif";

const href = new URL("../vendor/uplot.css", import.meta.url).href;
document.head.append(Object.assign(document.createElement("link"), { rel: "stylesheet", href }));

/** @param {string} name of a CSS variable */
const colour = (name) => getComputedStyle(document.body).getPropertyValue(name).trim();

export class Chart {
  element = Object.assign(document.createElement("div"), { className: "chart", ariaHidden: "true" });
  #readout = Object.assign(document.createElement("p"), { className: "muted" });
  #plot;
  #quantity = "";

  constructor() {
    const axis = { font: FONT, stroke: () => colour("--muted"), ticks: { show: false } };
    const bound = { stroke: () => colour("--bad"), dash: [5, 4], points: { show: false } };
    const extreme = { stroke: () => `${colour("--accent")}55`, width: 0.5, points: { show: false } };
    /** @type {uPlot.Options} */
    const options = {
      width: 320,
      height: HEIGHT,
      padding: [8, 32, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, points: { show: false } },
      tzDate: (time) => uPlot.tzDate(new Date(1000 * time), timeZone),
      scales: {
        // The library would give a single reading an axis of years.
        x: { range: ({ data: [times] }, from, to) => (times.length === 1 ? [times[0] - HOUR_S, times[0] + HOUR_S] : [from, to]) },
        y: { range: (_, low, high) => this.#range(low, high) },
      },
      axes: [
        { ...axis, size: 26, space: 70, grid: { show: false }, values: (_, times) => timeLabels(times) },
        { ...axis, size: 40, grid: { stroke: () => colour("--line"), width: 1 }, values: (_, ticks) => ticks.map(exact) },
      ],
      series: [
        {},
        { stroke: () => colour("--accent"), fill: () => `${colour("--accent")}${isPollutant(this.#quantity) ? "22" : "00"}`, width: 1.5 },
        bound,
        bound,
        extreme,
        extreme,
      ].map((series) => ({ ...series })),
      bands: [{ series: [5, 4], fill: () => `${colour("--accent")}33` }],
      hooks: { setCursor: [(plot) => this.#showPointed(plot)] },
    };
    this.element.append(this.#readout);
    this.#plot = new uPlot(options, [[], [], [], [], [], []], this.element);
    new ResizeObserver(() => {
      if (this.element.clientWidth) this.#plot.setSize({ width: this.element.clientWidth, height: HEIGHT });
    }).observe(this.element);
  }

  /**
   * Draw points, oldest first, with the range behind each mean and the limit's bounds as dashed lines.
   * The curve breaks where readings are missing.
   * @param {Point[]} points
   * @param {string} quantity
   * @param {import("./types").Bounds | null} limit
   */
  draw(points, quantity, limit) {
    this.#quantity = quantity;
    const gaps = points.slice(1).map(([time], index) => time - points[index][0]);
    const usual = [...gaps].sort((a, b) => a - b)[gaps.length >> 1];
    /** @type {[number, number | null, number?, number?][]} */
    const broken = [];
    points.forEach((point, index) => {
      broken.push(point);
      if (gaps[index] > 2.5 * usual) broken.push([point[0] + usual, null]);
    });
    const [values, lows, highs] = [1, 2, 3].map((column) => broken.map((point) => point[column] ?? null));
    const bounds = [limit?.low, limit?.value].map((bound) => broken.map(() => bound ?? null));
    this.#plot.setData([broken.map(([time]) => time), values, ...bounds, lows, highs]);
  }

  /**
   * Return the ends of the value axis. A pollutant's axis starts at zero.
   * @param {number} low
   * @param {number} high
   * @returns {[number, number]}
   */
  #range(low, high) {
    if (isPollutant(this.#quantity)) return [Math.min(0, low), Math.max(0, 1.08 * high) || 1];
    const margin = 0.08 * (high - low) || 1;
    return [low - margin, high + margin];
  }

  /** @param {uPlot} plot */
  #showPointed({ cursor: { idx }, data: [times, values] }) {
    const value = values[idx ?? -1] ?? null;
    this.#readout.textContent = value === null ? "" : `${timeText(times[idx ?? 0], "short")} · ${rounded(value, this.#quantity)}`;
  }
}

/** @param {number[]} times */
function timeLabels(times) {
  const stepS = times[1] - times[0];
  return times.map((time) => timeText(time, stepS < 0.9 * DAY_S ? "time" : stepS >= 28 * DAY_S ? "month" : "day"));
}
