// The uplink's decisions in virtual time.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Uplink } from "../src/relay/uplink.js";

test("frames are gathered only over WebSocket, and only for a while after one was dropped", () => {
  for (const transport of ["websocket", "webtransport"] as const) {
    const uplink = new Uplink(transport);
    while (uplink.admit(0)) assert.equal(uplink.shouldGather(0), false);

    assert.equal(uplink.shouldGather(1000), transport === "websocket");
    assert.equal(uplink.shouldGather(3000), false);
  }
});
