// A WebSocket for JSON frames that reconnects indefinitely.

const FIRST_DELAY_MS = 500;
const LONGEST_DELAY_MS = 10_000;
/** A silent connection is replaced only after this long, because a large frame on a slow link looks the same. */
const REPLACE_MS = 30_000;

/**
 * Connect to a path relative to the page. Returns a send function, which drops frames while disconnected.
 * @param {string} path
 * @param {object} listener
 * @param {() => void} listener.opened called for each new connection
 * @param {(frame: any) => void} listener.received
 * @param {(reason: string) => void} listener.closed gets the server's reason, which may be empty
 * @param {() => void} listener.fellSilent called when no frame has arrived for `silenceMs`
 * @param {number} listener.silenceMs
 * @returns {(frame: object) => void}
 */
export function keepConnected(path, { opened, received, closed, fellSilent, silenceMs }) {
  const url = new URL(path, location.href).href.replace(/^http/, "ws");
  let delayMs = FIRST_DELAY_MS;
  let watchdog = 0;
  /** @type {WebSocket} */
  let socket;

  function connect() {
    socket = new WebSocket(url);
    socket.onopen = opened;
    socket.onclose = (event) => reconnect(event.reason);
    socket.onmessage = (event) => {
      delayMs = FIRST_DELAY_MS;
      expectFrame();
      received(JSON.parse(event.data));
    };
    expectFrame();
  }

  function expectFrame() {
    clearTimeout(watchdog);
    watchdog = setTimeout(() => {
      watchdog = setTimeout(() => reconnect(""), REPLACE_MS - silenceMs);
      fellSilent();
    }, silenceMs);
  }

  /** @param {string} reason */
  function reconnect(reason) {
    clearTimeout(watchdog);
    socket.onopen = socket.onclose = socket.onmessage = null;
    socket.close();
    // Add jitter, so that browsers do not all reconnect at once after a server restart.
    setTimeout(connect, (delayMs * (1 + Math.random())) / 2);
    delayMs = Math.min(2 * delayMs, LONGEST_DELAY_MS);
    closed(reason);
  }

  connect();
  return (frame) => {
    if (socket.readyState === WebSocket.OPEN) socket.send(JSON.stringify(frame));
  };
}
