// Which transport Chromium takes when WebTransport opens and then stalls.

import assert from "node:assert/strict";
import { createSocket, type Socket } from "node:dgram";
import { once } from "node:events";
import { test, type TestContext } from "node:test";
import type { Transport } from "../src/index.js";
import { App, launchFor, serve } from "./browser.js";
import { SLOW, texts, until, World } from "./support.js";

/** Passes UDP to the relay. After `cut`, the flows that have begun carry nothing more, while new ones work. */
async function startFirewall(world: World) {
  const { url, certificateHash } = await world.relay.webTransport();
  const { hostname, port } = new URL(url);
  const front = createSocket("udp4");
  const flows = new Map<number, Socket>();
  let dead = new Set<number>();
  const udp = { isDown: false };

  front.on("message", (packet, client) => {
    if (udp.isDown) dead.add(client.port);
    if (dead.has(client.port)) return;
    const passBack = (answer: Buffer) => {
      if (!dead.has(client.port)) front.send(answer, client.port, client.address);
    };
    const upstream = flows.get(client.port) ?? createSocket("udp4", passBack);
    flows.set(client.port, upstream);
    upstream.send(packet, Number(port), hostname);
  });
  await once(front.bind(0, "127.0.0.1"), "listening");
  world.atEnd(() => [front, ...flows.values()].forEach((socket) => socket.close()));

  const webTransport = { url: `https://127.0.0.1:${front.address().port}/v1`, certificateHash };
  return { webTransport, udp, cut: () => void (dead = new Set(flows.keys())) };
}

/** Runs in the page, and notes which transport has sent last. */
const WATCH = `for (const [{ prototype }, method, transport] of [
  [WebSocket, "send", "websocket"],
  [WritableStreamDefaultWriter, "write", "webtransport"],
]) {
  const send = prototype[method];
  prototype[method] = function (bytes) {
    window.lastUsed = transport;
    return send.call(this, bytes);
  };
}`;

/** Ben's browser runs `script` before each page. Its UDP passes the firewall, and its TCP the link. */
async function start(t: TestContext, script = "") {
  const world = await World.start(t);
  const { webTransport, udp, cut } = await startFirewall(world);
  const link = await world.link();
  const site = await serve(world, { webTransport, relay: link.url });
  const ana = await world.found("Ana");
  const context = await (await launchFor(world)).newContext();
  await context.exposeFunction("cut", cut);
  await context.addInitScript(WATCH + script);
  const ben = await App.join(context, site, ana, "Ben");

  const transportOf = async (text: string) => {
    await ben.say(text);
    await until(`"${text}" has arrived`, () => texts(ana).includes(text));
    return ben.page.evaluate<Transport>("lastUsed");
  };
  const sendsOver = async (transport: Transport, text: string) =>
    assert.equal(await transportOf(text), transport, text);
  return { page: ben.page, link, udp, cut, transportOf, sendsOver };
}

test("a repeated stall of WebTransport leads to WebSocket, for as long as that connection works", SLOW, async (t) => {
  const { page, link, cut, sendsOver } = await start(t);
  cut();
  await sendsOver("webtransport", "after one stall");

  await page.evaluate(`for (const clock of [performance, Date]) {
    const now = clock.now.bind(clock);
    clock.now = () => now() + 61_000;
  }; undefined`);
  cut();
  await sendsOver("webtransport", "after a stall a minute later");
  cut();
  await sendsOver("websocket", "after a repeated stall");
  link.kill();
  await sendsOver("webtransport", "after a change of network");
});

test("repeated stalls lead to WebSocket even through a proxy that is slow to open", SLOW, async (t) => {
  const { link, cut, transportOf } = await start(t);
  link.openingMs = 2000;

  // It takes three stalls. On a busy machine WebTransport can open late too, and the count then begins again.
  for (let stall = 1; stall <= 20; stall++) {
    cut();
    if ((await transportOf(`after stall ${stall}`)) === "websocket") return;
  }
  assert.fail("the page has gone back to WebTransport each time");
});

test("outages that stop TCP too do not lead to WebSocket, even if they end during its turn", SLOW, async (t) => {
  const { link, udp, sendsOver } = await start(t);
  link.server.on("connection", () => (udp.isDown = false));
  for (const text of ["outage 1", "outage 2", "outage 3"]) {
    udp.isDown = true;
    await sendsOver("webtransport", text);
  }
});

test("short outages after a cut are not taken for a slow proxy", SLOW, async (t) => {
  const { link, udp, cut, sendsOver } = await start(t);
  cut();
  await sendsOver("webtransport", "after the cut");

  // Each outage delays one WebSocket, and ends with that.
  link.server.on("connection", () => {
    udp.isDown = false;
    link.openingMs = 0;
  });
  for (const text of ["outage 1", "outage 2"]) {
    udp.isDown = true;
    link.openingMs = 2000;
    await sendsOver("webtransport", text);
  }
});

test("WebTransport stays in use despite stalls if WebSocket is blocked, or if it is forced", SLOW, async (t) => {
  const { page, link, cut, sendsOver } = await start(t);
  link.isSilent = true;
  for (const text of ["blocked 1", "blocked 2"]) {
    cut();
    await sendsOver("webtransport", text);
  }
  assert.notEqual(link.dialledAt.length, 0);

  link.isSilent = false;
  await page.locator("#choose-transport").selectOption("webtransport", { force: true });
  for (const text of ["forced 1", "forced 2", "forced 3"]) {
    cut();
    await sendsOver("webtransport", text);
  }
});

/** Runs in the page, and cuts each session's flow once it is open. A silence is given up after 4 s instead of 20. */
const CUT_AT_ONCE = `{
  const { createBidirectionalStream } = WebTransport.prototype;
  WebTransport.prototype.createBidirectionalStream = function () {
    return createBidirectionalStream.call(this).finally(cut);
  };
  const { setInterval: repeat } = window;
  window.setInterval = (action, ms) => repeat(action, ms === 10_000 ? 2000 : ms);
}`;

test("a device joins and logs in although WebTransport always stalls before the first answer", SLOW, async (t) => {
  const { sendsOver } = await start(t, CUT_AT_ONCE);
  await sendsOver("websocket", "hello");
});
