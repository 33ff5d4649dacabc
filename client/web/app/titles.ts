// What conversations are called. Members choose their own names and those of conversations, so two can be alike. Each
// then gets a note, because a message must not go to the wrong one.

import type { Conversation, Room } from "../src/index.js";
import { shortKeyOf } from "./dom.js";

const ROOM_NAME = "Everyone";

export interface Title {
  name: string;
  /** What tells the conversation from others of that name, such as "(gone)". It is empty if there are none. */
  note: string;
}

/** The titles of the room and of all its conversations, in their order. */
export function titlesOf(room: Room): Map<Conversation, Title> {
  const titles = new Map<Conversation, Title>([[room, { name: ROOM_NAME, note: "" }]]);
  for (const one of room.conversations) titles.set(one, { name: plainNameOf(room, one), note: "" });

  for (const [conversation, title] of ambiguous(room, titles)) {
    if (isNameOfRoom(title.name)) title.note = "(private)";
    else if (isDeserted(room, conversation)) title.note = "(gone)";
  }
  for (const [conversation, title] of ambiguous(room, titles)) {
    title.note = `${title.note} ${keyOf(room, conversation)}`.trim();
  }
  return titles;
}

/** A conversation's title as one text. */
export function titleOf(room: Room, conversation: Conversation): string {
  return textOf(titlesOf(room).get(conversation) ?? { name: plainNameOf(room, conversation), note: "" });
}

/** Whether a name looks like that of the whole room's conversation. */
export function isNameOfRoom(name: string): boolean {
  return looksOf(name) === looksOf(ROOM_NAME);
}

/** Whether all the others have gone from a conversation, so that nobody would read a message. */
export function isDeserted(room: Room, conversation: Conversation): boolean {
  return goneFrom(room, conversation).length > 0 && othersIn(room, conversation).length === 0;
}

export function goneFrom(room: Room, conversation: Conversation): { name: string; device: string }[] {
  return conversation.formerMembers.filter(({ device }) => device !== room.device);
}

export function othersIn(room: Room, conversation: Conversation): Conversation["members"] {
  return conversation.members.filter(({ device }) => device !== room.device);
}

export function namesOf(members: { name: string }[]): string {
  return members.map(({ name }) => name).join(", ");
}

/** A direct message, like any other without a name, is called after its other members, also when they have gone. */
function plainNameOf(room: Room, conversation: Conversation): string {
  const { name } = conversation;
  return name || namesOf(othersIn(room, conversation)) || namesOf(goneFrom(room, conversation)) || "Only you";
}

/** The conversations whose title looks like another one. The room is never among them, and so keeps its title. */
function ambiguous(room: Room, titles: Map<Conversation, Title>): [Conversation, Title][] {
  const looks = [...titles.values()].map((title) => looksOf(textOf(title)));
  const repeated = new Set(looks.filter((one, index) => looks.indexOf(one) !== index));
  return [...titles].filter(([one, title]) => one !== room && repeated.has(looksOf(textOf(title))));
}

/** For a direct message, the key that the list of people shows beside its partner. For any other, the start of its id. */
function keyOf(room: Room, conversation: Conversation): string {
  const [partner] = [...othersIn(room, conversation), ...goneFrom(room, conversation)];
  return shortKeyOf(partner && conversation.name === "" ? partner : { device: conversation.id });
}

function textOf({ name, note }: Title): string {
  return note ? `${name} ${note}` : name;
}

/** A text without what a reader would overlook: its case, its spaces and its invisible characters. */
function looksOf(text: string): string {
  const plain = text.normalize("NFKC").toLowerCase();
  return plain.replace(/[\s\p{Default_Ignorable_Code_Point}]/gu, "");
}
