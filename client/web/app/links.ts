// Makes the web addresses in a member's text into links. A link always shows the address that it leads to.

import { create } from "./dom.js";

/** An address ends at a space, a quotation mark, a bracket, East Asian punctuation, and anything that is invisible. */
const CHARACTER = /[^\s<>"`“”‘«»‹›＜＞＂、。，．：；！？…\p{Ps}\p{Pe}\p{C}]/u.source;

/** ASCII brackets are the exception: an address may open them, and close those that it has opened, two levels deep. */
const OPENING = /[([{]/.source;
const CLOSING = /[)\]}]/.source;
const INNER_PAIR = `${OPENING}${CHARACTER}*${CLOSING}`;
const PAIR = `${OPENING}(?:${CHARACTER}|${INNER_PAIR})*${CLOSING}`;
const ADDRESS = new RegExp(String.raw`\b((?:https?://|www\.)(?:${CHARACTER}|${PAIR}|${OPENING})+)`, "iu");

const SENTENCE_MARKS = ".,:;!?'’*([{";

export function withLinks(text: string): (Node | string)[] {
  // Splitting at a pattern with a group puts the matches at the odd places.
  return text.split(ADDRESS).flatMap((part, place) => {
    if (place % 2 === 0) return part;
    const address = withoutPunctuation(part);
    return [linkTo(address), part.slice(address.length)];
  });
}

/** Leaves out the marks at the end of an address, which belong to the sentence around it. */
function withoutPunctuation(address: string): string {
  let end = address.length;
  while (SENTENCE_MARKS.includes(address.charAt(end - 1))) end--;
  return address.slice(0, end);
}

function linkTo(address: string): Node | string {
  const href = /^https?:/i.test(address) ? address : `https://${address}`;

  // `https://bank.example@other.example` leads elsewhere than it seems to.
  if (!URL.canParse(href) || new URL(href).username || new URL(href).password) return address;
  return Object.assign(create("a", "", address), { href, target: "_blank", rel: "noopener noreferrer", dir: "ltr" });
}
