// Remembers where moving stations have been since the page was opened.
/** @import { Mark, Place } from "./types" */

const POSITIONS = 30;
/** A smaller change of position, in degrees (about 20 m), is the noise of a GPS receiver. */
const STEP_MIN = 0.0002;

export class Trails {
  /** @type {Map<string, { time: number, places: Place[] }>} */
  #known = new Map();
  /** Whether any station has moved. */
  moving = false;

  /**
   * Add the marks' positions, and drop the stations without a mark.
   * @param {Mark[]} marks
   */
  update(marks) {
    const before = this.#known;
    this.#known = new Map();
    for (const { name, place, located: time } of marks) {
      if (!place) continue;
      const trail = before.get(name);
      const places = trail && time >= trail.time ? trail.places : [place];
      const [latitude, longitude] = places[places.length - 1];
      if (Math.hypot(place[0] - latitude, place[1] - longitude) >= STEP_MIN) places.push(place);
      this.moving ||= places.length > 1;
      this.#known.set(name, { time, places: places.slice(-POSITIONS) });
    }
  }

  /** @param {string} name */
  of(name) {
    return this.#known.get(name)?.places ?? [];
  }
}
