// An IoT Agent on iotagent-node-lib: it provisions the stations, subscribes, and sends each reading as a measure.
const assert = require("node:assert");
const { readFileSync } = require("node:fs");
const { promisify } = require("node:util");
const agent = require("iotagent-node-lib");

const given = JSON.parse(readFileSync(0));
const scope = { service: "agent", subservice: "/air" };
const headers = { "fiware-service": scope.service, "fiware-servicepath": scope.subservice };
const call = (name, ...values) => promisify(agent[name])(...values);

async function main() {
  await call("activate", {
    logLevel: "ERROR",
    contextBroker: { url: given.url, ngsiVersion: "v2" },
    server: { host: "127.0.0.1", port: 0 },
    deviceRegistry: { type: "memory" },
    providerUrl: new URL(given.endpoint).origin,
    types: {},
    timestamp: true,
  });
  const devices = new Map();
  for (const one of new Map(given.readings.map((reading) => [reading.station_id, reading])).values()) {
    const location = { name: "location", type: "geo:json", value: { type: "Point", coordinates: [one.lon, one.lat] } };
    const device = { id: `${one.station_id}`, name: `Station:${one.station_id}`, type: "Station", ...scope };
    const attributes = { active: [{ name: "no2", type: "Number" }], staticAttributes: [location] };
    devices.set(one.station_id, await call("register", { ...device, ...attributes }));
  }
  const subscribed = await fetch(`${given.url}/v2/subscriptions`, {
    method: "POST",
    headers: { ...headers, "content-type": "application/json" },
    body: JSON.stringify({
      subject: {
        entities: [{ idPattern: ".*" }],
        condition: { attrs: ["no2"], expression: { q: `no2>${given.limit}` }, notifyOnMetadataChange: false },
      },
      notification: { http: { url: given.endpoint } },
    }),
  });
  assert.equal(subscribed.status, 201);
  for (const one of given.readings) {
    const device = devices.get(one.station_id);
    await call("update", device.name, device.type, "", [{ name: "no2", type: "Number", value: one.no2 }], device);
  }
  const last = given.readings.at(-1);
  const device = devices.get(last.station_id);
  assert.equal((await call("query", device.name, device.type, "", ["no2"], device)).no2.value, last.no2);
  const { subscriptionId } = await call("subscribe", device, ["no2"], ["no2"], "normalized");
  await call("unsubscribe", device, subscriptionId);
  assert.equal((await (await fetch(`${given.url}/v2/subscriptions`, { headers })).json()).length, 1);
  await call("deactivate");
}

main().then(
  () => process.exit(0),
  (error) => {
    console.error(error);
    process.exit(1);
  },
);
