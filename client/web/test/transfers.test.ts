// An upload or a download outlives its connections and the relay's limit on requests, and ends with its room.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { test, type TestContext } from "node:test";
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";
import type { Room, RoomError, TransferProgress } from "../src/index.js";
import { Tag } from "../src/relay/frames.js";
import { asFromBucket, errorFrame, Form, formOf, skipPauses, startWithFile } from "./file-path.js";
import { SLOW, until } from "./support.js";
import { gate } from "./timing.js";

const CONTENTS = randomBytes(300_000);
const FILE = new File([CONTENTS], "report.bin");

const start = (t: TestContext) => startWithFile(t, FILE);

test("an upload is claimed on the next connection, and goes on if its own has broken too", SLOW, async (t) => {
  const { alice, path, proxy } = await start(t);
  for (const { isCut, puts } of [
    { isCut: false, puts: 1 },
    { isCut: true, puts: 3 },
  ]) {
    path.requests.length = 0;
    path.allow(1000);
    const sending = alice.sendFile(FILE);
    await until("the upload is under way", () => path.count("PUT") === 1);
    proxy.cut();
    if (isCut) path.cut();
    path.allow(Infinity);

    const { file = assert.fail() } = await sending;
    assert.ok(CONTENTS.equals(await alice.download(file)));
    assert.equal(path.count("PUT"), puts);
  }
});

test("a claim whose answer is lost is made again", SLOW, async (t) => {
  const { alice, proxy } = await start(t);
  let claims = 0;
  proxy.toRelay = (frame) => {
    if (formOf(frame) === Form.MANIFEST) claims++;
    return [frame];
  };
  proxy.toClient = (frame) => {
    if (claims !== 1 || frame.tag !== Tag.BLOB) return [frame];
    proxy.toClient = (next) => [next];
    proxy.cut();
    return [];
  };
  await alice.sendFile(FILE);
  assert.equal(claims, 2);
});

test("a file that the relay has deleted in an outage before its claim is uploaded again", SLOW, async (t) => {
  const { world, alice, path, proxy } = await start(t);
  path.uploaded.clear();
  let isClaiming = false;
  proxy.toRelay = (frame) => {
    isClaiming ||= formOf(frame) === Form.MANIFEST;
    return isClaiming ? [] : [frame];
  };
  const sending = alice.sendFile(FILE);
  await until("the file is to be claimed", () => isClaiming);

  await world.loseFile({ hash: [...path.uploaded][0]?.split("/").at(-1) ?? assert.fail() });
  proxy.toRelay = (frame) => [frame];
  proxy.cut();
  const { file = assert.fail() } = await sending;
  assert.ok(CONTENTS.equals(await alice.download(file)));
});

test("a download goes on where it has been cut, however often that happens", SLOW, async (t) => {
  const { alice, file, path } = await start(t);
  let bytes = 0;
  path.allow(0);
  const downloading = alice.download(file, { onProgress: (progress) => (bytes = progress.bytes) });
  for (let part = 1; part <= 4; part++) {
    path.allow(50_000);
    await until("a part has arrived", () => bytes === part * 50_000);
    path.cut();
    await until("the rest is asked for", () => path.count("GET") > part);
  }

  path.allow(Infinity);
  assert.ok(CONTENTS.equals(await downloading));
  assert.deepEqual([path.requests.at(-1), bytes], ["GET bytes=200000-", FILE.size]);
});

test("an upload goes on where it has been cut, however often that happens", SLOW, async (t) => {
  const { alice, path, proxy } = await start(t);
  path.allow(0);
  const sending = alice.sendFile(FILE);
  const resumptions = () => path.requests.filter((line) => /^PUT bytes \d/.test(line)).length;
  for (let part = 1; part <= 5; part++) {
    path.allow(50_000);
    await until("a part has arrived", () => path.hasArrived(part * 50_000));
    // The first cut spares the connection to the relay.
    if (part > 1) proxy.cut();
    path.cut();
    await Promise.race([sending, until("the rest is offered", () => resumptions() === part)]);
  }

  path.allow(Infinity);
  const { file = assert.fail() } = await sending;
  assert.equal(path.requests.at(-1), "PUT bytes 250000-300015/300016");
  assert.ok(CONTENTS.equals(await alice.download(file)));
});

test("an upload to a bucket starts again, and fails at the fifth outage", SLOW, async (t) => {
  const { alice, path, proxy } = await start(t);
  proxy.toClient = (frame) => [asFromBucket(frame)];
  skipPauses(alice);
  path.allow(0);
  const failing = assert.rejects(alice.sendFile(FILE), { code: "unreachable" });
  for (let attempt = 1; attempt <= 5; attempt++) {
    await until("the upload is under way", () => path.count("PUT") === attempt);
    proxy.cut();
    path.cut();
  }
  await failing;
  // A bucket would store the empty body of a question as the file.
  assert.deepEqual(path.requests, ["PUT", "PUT", "PUT", "PUT", "PUT"]);
});

test("a file that is sent again after a failure keeps its reservation, unless it has changed", SLOW, async (t) => {
  const { alice, path } = await start(t);
  skipPauses(alice);
  path.uploaded.clear();
  const file = new File(["first"], "notes.txt");
  const fail = async () => {
    path.faultOf = (line) => (line === "PUT" ? { status: 500 } : undefined);
    await assert.rejects(alice.sendFile(file), { code: "unreachable" });
    path.faultOf = () => undefined;
  };
  await fail();
  await fail();
  await alice.sendFile(file);
  assert.equal(path.uploaded.size, 1);

  // A key that a message has carried is not used again.
  await fail();
  assert.equal(path.uploaded.size, 2);

  // Nor does a key encrypt two contents, which the ciphertexts would show by having the same beginning.
  const bodies: Buffer[] = [];
  const realFetch = fetch;
  t.mock.method(globalThis, "fetch", async (...[url, options]: Parameters<typeof fetch>) => {
    if (!options?.body) return realFetch(url, options);
    const body = Buffer.from(await new Response(options.body).arrayBuffer());
    bodies.push(body);
    return realFetch(url, { ...options, body });
  });
  await fail();
  file.arrayBuffer = () => new Blob(["firsT"]).arrayBuffer();
  await alice.sendFile(file);
  assert.equal(new Set(bodies.map((body) => body.toString("hex", 0, 4))).size, 2);
});

test("transfers that a silent break has stopped go on soon after the reconnection", SLOW, async (t) => {
  const { alice, file, path, proxy } = await start(t);
  path.allow(1000);
  let bytes = 0;
  const downloading = alice.download(file, { onProgress: (progress) => (bytes = progress.bytes) });
  await until("a part has arrived", () => bytes === 1000);
  const sending = alice.sendFile(FILE);
  await until("the upload is under way", () => path.count("PUT") === 1);

  path.kill();
  path.allow(Infinity);
  proxy.cut();
  await until("both are taken up again", () => path.count("GET") > 1 && path.count("PUT") > 1);
  assert.ok(CONTENTS.equals(await downloading));
  assert.ok(CONTENTS.equals(await alice.download((await sending).file ?? assert.fail())));
});

test("a refusal for lack of storage says that the storage is full", SLOW, async (t) => {
  const { alice, proxy } = await start(t);
  const full = errorFrame("quota/storage_exhausted", 60);
  proxy.toClient = (frame) => [formOf(frame) === Form.UPLOAD ? full : frame];
  await assert.rejects(alice.sendFile(FILE), { relayCode: "quota/storage_exhausted", message: /storage .* is full/ });
});

test("a transfer follows no redirect, even if its progress is watched", SLOW, async (t) => {
  const { alice, file, path } = await start(t);
  skipPauses(alice);
  path.isRedirecting = true;
  const options = { onProgress: () => undefined };
  await assert.rejects(alice.download(file, options), { code: "unreachable" });
  await assert.rejects(alice.sendFile(FILE, options), { code: "unreachable" });
});

test("a transfer waits as long as the relay says, unless that helps no request", SLOW, async (t) => {
  const { alice, file, proxy } = await start(t);
  let refusals = 1;
  const askedAt: number[] = [];
  proxy.toClient = (frame) => {
    if (frame.tag !== Tag.BLOB) return [frame];
    askedAt.push(performance.now());
    return [refusals-- > 0 ? errorFrame("quota/rate_limited", 1) : frame];
  };

  const waits = new Set<TransferProgress["waitingFor"]>();
  await alice.download(file, { onProgress: ({ waitingFor }) => waits.add(waitingFor) });
  const [first = 0, second = 0] = askedAt;
  assert.ok(second - first > 990, `${second - first} ms`);
  assert.deepEqual([...waits], ["rate-limit", undefined]);

  // This is how the relay refuses a device that has had all its downloads for the day.
  refusals = Infinity;
  await assert.rejects(alice.download(file), { relayCode: "quota/rate_limited", retryAfterMs: 1000 });
});

test("a relay that is stopping or failing over ends no transfer, whichever request it refuses", SLOW, async (t) => {
  const { alice, proxy } = await start(t);
  skipPauses(alice);
  // Each kind of answer is refused once.
  const refused = new Set<unknown>();
  proxy.toClient = (frame) => {
    if (frame.tag !== Tag.BLOB || refused.has(formOf(frame))) return [frame];
    refused.add(formOf(frame));
    return [errorFrame("retry/failover", 1)];
  };

  const { file = assert.fail() } = await alice.sendFile(FILE);
  assert.ok(CONTENTS.equals(await alice.download(file)));
  assert.ok(refused.has(Form.UPLOAD) && refused.has(Form.DOWNLOAD));
});

/** Whether the relay says that it does not know the device. */
const isForgotten = (room: Room) => room.status === "connecting" && room.problem?.code === "waiting";

/** Makes ten seconds pass whenever the relay says that it does not know the device. */
function hurryWhileForgotten(t: TestContext, room: Room): void {
  const now = performance.now.bind(performance);
  let aheadMs = 0;
  t.mock.method(performance, "now", () => now() + aheadMs);
  room.on("change", () => isForgotten(room) && (aheadMs += 10_000));
}

test("transfers wait for a host to tell a restored relay of their device", SLOW, async (t) => {
  const { world, alice, file, path } = await start(t);
  const restore = await world.backUp();
  const bob = await world.add(alice, "Bob");
  path.allow(0);
  const calls = Promise.all([bob.sendFile(FILE), bob.download(file)]);
  await until("both are under way", () => path.requests.length === 2);

  await alice.close();
  const comeBack = async () => {
    await restore();
    path.cut();
    path.allow(Infinity);
    await until("the relay has forgotten Bob", () => isForgotten(bob));
    return world.reopen("Alice");
  };
  const [[sent, downloaded], host] = await Promise.all([calls, comeBack()]);
  assert.ok(CONTENTS.equals(downloaded));
  assert.ok(CONTENTS.equals(await host.download(sent.file ?? assert.fail())));
});

const ENDS_OF_A_TENANT = {
  suspended: ["workspace", "set", "localhost", "--state", "suspended"],
  deleted: ["workspace", "delete", "--yes", "localhost"],
};

for (const [what, command] of Object.entries(ENDS_OF_A_TENANT)) {
  test(`transfers end when their workspace is ${what}`, SLOW, async (t) => {
    const { world, alice, file, path } = await start(t);
    const bob = await world.add(alice, "Bob");
    path.allow(0);
    const ends: RoomError[] = [];
    for (const call of [bob.sendFile(FILE), bob.download(file)])
      call.catch((error: unknown) => ends.push(error as RoomError));
    await until("both are under way", () => path.requests.length === 2);

    hurryWhileForgotten(t, bob);
    await world.relay.command(...command);
    await until("both have ended", () => ends.length === 2 && path.open === 0);
    assert.deepEqual(ends, [bob.problem, bob.problem]);
    if (what === "suspended") assert.deepEqual([ends[0]?.relayCode, ends[0]?.retryable], ["quota/rate_limited", true]);
  });
}

test("a transfer ends if its workspace has been deleted during an outage", SLOW, async (t) => {
  const { world, alice, path, proxy } = await start(t);
  const bob = await world.add(alice, "Bob", { relay: proxy.url });
  path.allow(0);
  let hasEnded = false;
  bob.sendFile(FILE).catch(() => (hasEnded = true));
  await until("the upload is under way", () => path.count("PUT") === 1);

  const { opened, open } = gate();
  proxy.toRelay = (frame) => opened.then(() => [frame]);
  proxy.cut();
  path.cut();
  await world.relay.command(...ENDS_OF_A_TENANT.deleted);
  await until("it is gone", async () => !(await world.relay.command("workspace", "list")).includes("localhost"));
  hurryWhileForgotten(t, bob);
  open();
  await until("the upload has ended", () => hasEnded);
});

test("a transfer waits out a limit on logins", SLOW, async (t) => {
  const { alice, path, proxy } = await start(t);
  path.allow(0);
  const sending = alice.sendFile(FILE);
  await until("the upload is under way", () => path.count("PUT") === 1);

  let refusals = 1;
  proxy.toClient = (frame) => [
    frame.tag === Tag.AUTH_ACK && refusals-- > 0 ? errorFrame("quota/rate_limited", 1) : frame,
  ];
  proxy.cut();
  path.cut();
  path.allow(Infinity);
  await sending;
  assert.equal(refusals, -1);
});

test("closing a room ends its downloads, also after a garbage collection", SLOW, async (t) => {
  setFlagsFromString("--expose-gc");
  const collectGarbage = runInNewContext("gc") as () => void;
  const { alice, file, path } = await start(t);

  // The first download has a part of its body, and the second not even a response.
  path.allow(1000);
  const downloads = [alice.download(file)];
  await until("the first is slow", () => alice.problem?.code === "waiting");
  downloads.push(alice.download(file));
  await until("the second is asked for", () => path.count("GET") === 2);
  let collections = 0;
  await until("garbage has been collected", () => (collectGarbage(), ++collections > 5));

  const ends: string[] = [];
  for (const download of downloads) download.catch((error: unknown) => ends.push((error as RoomError).code));
  await alice.close();
  await until("both have ended", () => ends.join() === "closed,closed" && path.open === 0);
});
