// In Node, the library does not take a proxy's offer of HTTP/2, whose one connection would outlive a silent outage.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import { test } from "node:test";
import { createServer, setDefaultCACertificates } from "node:tls";
import { askKept, get, put } from "../src/device/file-requests.js";
import { dial } from "../src/relay/transport.js";
import { SLOW, World } from "./support.js";

test("the WebSocket and the transfers choose HTTP/1.1 where HTTP/2 is offered", SLOW, async (t) => {
  const { relay } = await World.start(t);
  const cert = await readFile(join(relay.folder, "data", "dev-cert.pem"));
  const key = await readFile(join(relay.folder, "data", "dev-key.pem"));
  setDefaultCACertificates([cert]);

  // The server hangs up as soon as the protocol has been chosen.
  const chosen: unknown[] = [];
  const server = createServer({ cert, key, ALPNProtocols: ["h2", "http/1.1"] }, (socket) => {
    chosen.push(socket.alpnProtocol);
    socket.destroy();
  });
  t.after(() => server.close());
  await once(server.listen(0, "127.0.0.1"), "listening");
  const url = `https://localhost:${(server.address() as AddressInfo).port}`;

  const ignore = () => undefined;
  const watch = { signal: t.signal, noteProgress: ignore };
  const bytes = new Uint8Array(1);
  const attempts = {
    webSocket: () => dial(url, { transport: "websocket" }, { receive: ignore, ended: ignore }),
    download: () => get(url, { bytes, length: 0 }, watch, ignore),
    upload: () => put(url, { bytes, from: 0 }, watch, ignore),
    resumption: () => askKept(url, bytes.length, watch, false),
  };
  for (const [name, attempt] of Object.entries(attempts)) {
    chosen.length = 0;
    await assert.rejects(attempt);
    assert.deepEqual(new Set(chosen), new Set(["http/1.1"]), name);
  }
});
