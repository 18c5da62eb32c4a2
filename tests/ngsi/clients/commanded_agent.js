// An IoT Agent on iotagent-node-lib that prints each command as [device, command, value]. It takes its settings from
// the IOTA_ variables, and its devices from its provisioning API.
const agent = require("iotagent-node-lib");

const settings = { logLevel: "FATAL", server: { host: "127.0.0.1" }, deviceRegistry: { type: "memory" }, types: {} };
agent.activate({ ...settings, providerUrl: process.env.IOTA_PROVIDER_URL }, (error) => {
  if (error) throw error;
  agent.setNotificationHandler((device, values, done) => {
    for (const one of values) console.log(JSON.stringify([device.id, one.name, one.value]));
    done();
  });
  console.log("ready");
});
