// A device whose clock is wrong, in a process of its own: skewed.ts STORE SKEW_MS. It joins the call, makes an invite,
// and prints what happens.

import { Room } from "../src/index.js";
import { fileStore } from "../src/node.js";

const [path = "", skewMs] = process.argv.slice(2);
const now = Date.now.bind(Date);
Date.now = () => now() + Number(skewMs);

const room = await Room.open({ store: fileStore(path) });
const call = await room.joinCall(({ data }) => console.log(`heard ${data.join()}`));
setInterval(() => call.send(Uint8Array.of(2)), 100);
console.log(`invite ${JSON.stringify(await room.invite())}`);
setInterval(() => console.log(room.problem?.code, room.problem?.message), 100);
