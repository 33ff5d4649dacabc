// Opens the room in the store STORE at the relay RELAY and prints a line. It closes the room when its input ends.

import { once } from "node:events";
import { Room } from "../src/index.js";
import { fileStore } from "../src/node.js";

const room = await Room.open({ store: fileStore(process.env.STORE ?? ""), relay: process.env.RELAY });
await room.ready();
console.log("ready");
await once(process.stdin.resume(), "end");
await room.close();
