// Calls that are made side by side do as well as the same calls one after the other.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { test } from "node:test";
import { fromUtf8, utf8 } from "../src/bytes.js";
import type { Conversation, Room } from "../src/index.js";
import { asArray, asBytes, decode, encode } from "../src/relay/cbor.js";
import { Tag, type Frame } from "../src/relay/frames.js";
import { agree, names, reads, SLOW, until, warnings, World } from "./support.js";

const Form = { UPLOAD: 1, MANIFEST: 7 } as const;

const numbers = (count: number) => Array.from({ length: count }, (_, at) => at);
const sendNote = (to: Conversation, number: number) => to.sendFile(new File([`note ${number}`], `${number}.txt`));
const filesOf = (room: Room) => room.history.flatMap((entry) => (entry.type === "message" && entry.file) || []);
const blobOf = ({ tag, fields }: Frame) => (tag === Tag.BLOB ? asArray(decode(asBytes(fields[0]))) : []);

test("the files that several devices send at once all arrive, and the relay keeps each", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });
  const bob = await world.add(alice, "Bob", { relay: proxy.url });
  const carol = await world.add(alice, "Carol", { relay: proxy.url });

  let longestManifest = 0;
  proxy.toRelay = (frame) => {
    const [form, fields] = blobOf(frame);
    if (form === Form.MANIFEST) longestManifest = Math.max(longestManifest, asArray(asArray(fields)[4]).length);
    return [frame];
  };
  await Promise.all([alice, bob, carol].flatMap((room) => numbers(20).map((number) => sendNote(room, number))));
  await until("Bob has all", () => filesOf(bob).length === 60);
  assert.equal(longestManifest, 60);

  const files = filesOf(bob).slice(0, 20);
  const contents = await Promise.all(files.map((file) => bob.download(file)));
  assert.deepEqual(
    contents.map((bytes) => fromUtf8(bytes)),
    files.map(({ name }) => `note ${parseInt(name)}`),
  );
});

test("more files than the relay takes in a minute are all sent", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  await Promise.all(numbers(70).map((number) => sendNote(alice, number)));
  assert.equal(filesOf(alice).length, 70);
});

test("a file whose claim keeps losing to those of other members can be sent again", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });
  await sendNote(alice, 0);

  // The relay refuses a manifest with a number that is taken.
  proxy.toRelay = (frame) => {
    const [form, fields] = blobOf(frame);
    if (form !== Form.MANIFEST) return [frame];
    return [{ ...frame, fields: [encode([form, asArray(fields).with(2, 1)])] }];
  };
  await assert.rejects(sendNote(alice, 1), { code: "refused", retryable: true });
  proxy.toRelay = (frame) => [frame];
  await sendNote(alice, 1);
});

test("transfers that share the network have as much time as they would one after the other", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });

  // The uploads go to a server that answers only when it is told to.
  const responses: ServerResponse[] = [];
  const slow = createServer((_, response) => responses.push(response)).listen(0, "127.0.0.1");
  world.atEnd(() => slow.close().closeAllConnections());
  await once(slow, "listening");
  const answer = encode([Form.UPLOAD, [utf8(`http://127.0.0.1:${(slow.address() as AddressInfo).port}/`), 900]]);
  proxy.toClient = (frame) => [blobOf(frame)[0] === Form.UPLOAD ? { ...frame, fields: [answer] } : frame];

  t.mock.timers.enable({ apis: ["setInterval"] });
  world.atEnd(() => t.mock.timers.reset());
  const tenMinutesMs = 10 * 60 * 1000;
  const sent = Promise.all(numbers(4).map((number) => sendNote(alice, number)));
  await until("all are under way", () => responses.length === 4);
  t.mock.timers.tick(3 * tenMinutesMs);
  for (const response of responses.splice(0)) response.end();
  await sent;

  const alone = sendNote(alice, 4);
  await until("it is under way", () => responses.length === 1);
  // Handing the body to the system counts as progress in the first minute.
  t.mock.timers.tick(tenMinutesMs + 60_000);
  await until("it has stalled, and is tried again", () => responses.length === 2);
  responses[1]?.end();
  await alone;
});

test("invites, joins, conversations and changes of the members can be made at once", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const invites = await Promise.all(numbers(6).map(() => alice.invite()));
  const [guests] = await Promise.all([
    Promise.all(invites.slice(0, 4).map((invite, at) => world.redeem(`Guest ${at}`, invite))),
    ...invites.slice(4).map(({ link }) => alice.cancelInvite(link)),
  ]);
  await Promise.all([alice, ...guests].flatMap((room) => [room.refreshKeys(), room.refreshKeys()]));
  await agree(alice, ...guests);

  const [promoted, leaving, ...removed] = guests as [Room, Room, ...Room[]];
  const start = async (name: string) => {
    const conversation = await alice.startConversation([promoted.device], name);
    await Promise.all([conversation.send("hello"), sendNote(conversation, 0)]);
    return conversation;
  };
  const [conversations] = await Promise.all([
    Promise.all(["", "", "", "one", "two", "three"].map(start)),
    alice.makeHost(promoted.device),
    alice.makeHost(promoted.device),
    leaving.leave(),
    leaving.leave(),
    ...removed.map(({ device }) => alice.remove(device)),
  ]);

  assert.equal(new Set(conversations).size, 4);
  for (const conversation of conversations) await reads(promoted, conversation, "hello");
  await agree(alice, promoted);
  assert.deepEqual([names(promoted), alice.invites, warnings(promoted)], [["Alice", "Guest 0"], [], []]);
});
