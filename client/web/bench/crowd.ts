// Fills a room with members and messages, faster than the public interface can.

import { hex } from "../src/bytes.js";
import { newConversationPackage } from "../src/membership/packages.js";
import { encodeContent } from "../src/format/content.js";
import { Identity, random } from "../src/crypto.js";
import { Device } from "../src/device/device.js";
import { signPayload } from "../src/format/payload.js";
import type { Room, Store } from "../src/index.js";
import { Connection } from "../src/relay/connection.js";
import { encodeEnvelope, newEnvelope, Tag } from "../src/relay/frames.js";
import { newKeyPackage } from "../src/mls/leaf.js";

/** A relay reads up to 1024 requests ahead of its answers. */
const SENDS_AT_ONCE = 250;

export function textOf(number: number): string {
  return `This is message number ${number}, which is about as long as a sentence in a chat.`;
}

/** Gives the closed store of a host guests that never connect. It adds them with real commits when it is opened again. */
export async function addSilentMembers(store: Store, count: number): Promise<void> {
  const host = await Device.load(store);
  if (!host) throw new Error("the store has no device");

  await host.turns.change(async () => {
    for (let number = 0; number < count; number++) {
      const identity = await Identity.fromSeed(random(32));
      const name = `Member ${number}`;
      const conversationPackage = (await newConversationPackage(identity, name)).message;
      const { message } = await newKeyPackage(identity, name, { conversationPackage, inviter: host.self.key });

      const invite = { token: random(16), secret: random(32), expiresAt: Date.now() + 3600_000, makesHost: false };
      host.state.membership.invites.open.push({
        ...invite,
        knownTo: [],
        guest: hex(identity.publicKey),
        keyPackage: message,
      });
    }
  });
  await store.close();
}

/** Whether a host has added all its guests, and published their Welcomes. */
export function hasAddedAll(host: Room): boolean {
  const { commits, invites } = (Reflect.get(host, "self") as Device).membership;
  return invites.usable.length === 0 && !commits.owesWelcome;
}

/** Waits until the relay has stored the attestation that a device owes, if it owes one. */
export async function untilAttested(member: Room): Promise<void> {
  const { room, turns } = Reflect.get(member, "self") as Device;
  await turns.until(() => !room.state.owesAttestation);
  await turns.settled();
  await turns.until(() => !room.hasUnsent);
}

/** Sends messages from closed stores in turn, without saving anything. Those stores are of no use afterwards. */
export async function flood(relay: string, stores: Store[], count: number): Promise<void> {
  const authors: Device[] = [];
  for (const store of stores) {
    authors.push((await Device.load(store)) as Device);
    await store.close();
  }

  await Connection.during(relay, {}, async (connection) => {
    const [{ self, state }] = authors as [Device];
    await connection.authenticate(self.identity, state.group);

    let sent: Promise<unknown>[] = [];
    for (let number = 0; number < count; number++) {
      const envelope = await seal(authors[number % authors.length] as Device, number);
      sent.push(connection.request({ tag: Tag.SEND, fields: [envelope] }, Tag.SEND_ACK));
      if (sent.length < SENDS_AT_ONCE && number < count - 1) continue;
      await Promise.all(sent);
      sent = [];
    }
  });
}

async function seal({ room, self }: Device, number: number): Promise<Uint8Array> {
  const { epoch, state } = room;
  const sentAt = Date.now();
  state.history.clock = room.history.nextClock(sentAt);
  const body = encodeContent({ type: "message", text: textOf(number) }, { clock: state.history.clock });
  const signed = await signPayload({ ...state.ownChain, ...body, sentAt }, state.group, epoch, self.identity);

  const envelope = newEnvelope(state.group, epoch, await room.encrypt(signed));
  state.ownChain = { ctr: state.ownChain.ctr + 1, previous: envelope.hash };
  return encodeEnvelope(envelope);
}
