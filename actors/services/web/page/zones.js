// Fetches the zones of conditions (actors/services/web/zones.py) and paints them, for the map and the console.

/** @typedef {[south: number, west: number, north: number, east: number]} Box */
/** @typedef {{ name: string, rings: [number, number][][], box: Box }} Zone one polygon of a zone */

const RETRY_MS = 5000;
/** With more zones in view, their names would cover the map. */
const NAMES_MAX = 60;

/** Return a latitude's height in the Mercator projection, in degrees of longitude. @param {number} latitude */
export const mercator = (latitude) => (Math.asinh(Math.tan((Math.max(-89.9, Math.min(89.9, latitude)) * Math.PI) / 180)) * 180) / Math.PI;

/** @param {Box[]} boxes @returns {Box} */
export const boxAround = (boxes) =>
  boxes.reduce((all, one) => [Math.min(all[0], one[0]), Math.min(all[1], one[1]), Math.max(all[2], one[2]), Math.max(all[3], one[3])]);

/**
 * Return a function that gives those of the listed sets of zones that have arrived. It fetches each digest once.
 * @param {(condition: string) => Promise<any>} load
 */
export function heldZones(load) {
  /** @type {Map<string, Zone[] | null>} */
  const held = new Map();
  /** @param {string} condition @param {string} digest @param {() => void} redraw */
  async function request(condition, digest, redraw) {
    held.set(digest, null);
    /** @type {[string, Zone["rings"][]][] | undefined} */
    const zones = (await load(condition).catch(() => null))?.zones;
    if (!zones) return void setTimeout(() => held.delete(digest), RETRY_MS);
    held.set(digest, zones.flatMap(([name, polygons]) => polygons.map((rings) => ({ name, rings, box: boxAround(rings[0].map(([y, x]) => [y, x, y, x])) }))));
    redraw();
  }
  return (/** @type {[condition: string, digest: string][]} */ listed, /** @type {() => void} */ redraw) => {
    const wanted = new Set(listed.map(([, digest]) => digest));
    for (const digest of held.keys()) if (!wanted.has(digest)) held.delete(digest);
    return listed.flatMap(([condition, digest]) => {
      if (!held.has(digest)) request(condition, digest, redraw);
      const zones = held.get(digest);
      return zones ? [{ digest, zones }] : [];
    });
  };
}

/**
 * Paint the zones that are in view, in the canvas's text colour. Sizes are in CSS pixels.
 * @param {HTMLCanvasElement} canvas @param {Zone[]} zones @param {Box} view @param {number} width @param {number} height
 */
export function drawZones(canvas, zones, [south, west, north, east], width, height) {
  [canvas.width, canvas.height] = [width * devicePixelRatio, height * devicePixelRatio];
  const pen = /** @type {CanvasRenderingContext2D} */ (canvas.getContext("2d"));
  const [scale, top, { color, fontFamily }] = [width / (east - west), mercator(north), getComputedStyle(canvas)];
  pen.scale(devicePixelRatio, devicePixelRatio);
  Object.assign(pen, { fillStyle: color, strokeStyle: color, font: `12px ${fontFamily}`, textAlign: "center", textBaseline: "top" });
  // A view across the date line shows a zone 360 degrees to the side.
  const shown = [-360, 0, 360].flatMap((turn) =>
    zones.filter(({ box }) => box[0] <= north && box[2] >= south && box[1] + turn <= east && box[3] + turn >= west).map((zone) => ({ ...zone, turn })));
  for (const { name, rings, box, turn } of shown) {
    /** @type {(latitude: number, longitude: number) => [number, number]} */
    const pixel = (latitude, longitude) => [(longitude + turn - west) * scale, (top - mercator(latitude)) * scale];
    const [[left, upper], [right, lower]] = [pixel(box[2], box[1]), pixel(box[0], box[3])];
    pen.globalAlpha = 0.6;
    if (right - left < 3 && lower - upper < 3) {
      pen.fillRect(left, upper, 2, 2);
      continue;
    }
    pen.beginPath();
    for (const ring of rings) {
      pen.moveTo(...pixel(...ring[0]));
      for (const vertex of ring) pen.lineTo(...pixel(...vertex));
      pen.closePath();
    }
    pen.stroke();
    pen.globalAlpha = 0.1;
    pen.fill("evenodd");
    pen.globalAlpha = 1;
    // A marker often covers the middle of its zone.
    const fits = shown.length <= NAMES_MAX && pen.measureText(name).width < 1.5 * (right - left);
    if (fits) pen.fillText(name, (left + right) / 2, upper + (lower - upper) / 5);
  }
  canvas.dataset.zones = `${shown.length}`;
}
