// Publishes a message over zbus, and then consumes and acknowledges the oldest one.
// Listener: zbus://127.0.0.1:15555
// Usage:    node client.mjs http://127.0.0.1:15555 TEXT
import { once } from "node:events";
import { buffer } from "node:stream/consumers";

const [url, text] = process.argv.slice(2);
const http = await import(url.startsWith("https:") ? "node:https" : "node:http");
// Only the connection that received a message can acknowledge it, and fetch() may open another.
const agent = new http.Agent({ keepAlive: true, maxSockets: 1 });

async function zbus(command, content = "") {
  const headers = { mq: "orders", "Content-Type": "text/plain; charset=utf-8", ...command };
  const options = { method: "POST", headers, agent, signal: AbortSignal.timeout(30_000) };
  const [response] = await once(http.request(url, options).end(content), "response");
  const body = (await buffer(response)).toString();
  if (response.statusCode !== 200) {
    throw new Error(`${command.cmd} returned ${response.statusCode} instead of 200: ${body}`);
  }
  return { headers: response.headers, body };
}

await zbus({ cmd: "create", channel: "default", mqType: "disk" });
await zbus({ cmd: "pub" }, text); // Returns when the message is on disk.

// `ack: false` omits the response to `sub`, so the next response is the message.
const message = await zbus({ cmd: "sub", channel: "default", window: 1, ack: false, acknowledge: true });
console.log(message.body);
await zbus({ cmd: "ack", channel: "default", offset: message.headers.offset });
agent.destroy();
