// The part of the room's history that `Room.history` shows.
//
// Messages that arrive together are saved together, and are then reported one by one. A view that takes the history in
// between and adds a listener must get each message from one of the two, so a message is shown only once it is reported.

import { isPost, type Entry } from "../format/entries.js";
import type { Self } from "../roster/self.js";

export class ShownHistory {
  private readonly shown: Entry[];

  /** `all` is the room's whole history, to which the room keeps adding. It stays empty without `keepHistory`. */
  constructor(
    private readonly all: readonly Entry[],
    private readonly self: Self,
  ) {
    this.shown = [...all];
  }

  /** All entries before the first message of another member that has not been reported. It is always the same array. */
  get entries(): readonly Entry[] {
    for (const entry of this.all.slice(this.shown.length)) {
      if (isPost(entry) && !this.self.isOwn(entry.device)) break;
      this.shown.push(entry);
    }
    return this.shown;
  }

  /** Shows an entry, and all before it. */
  show({ id }: Entry): void {
    for (const entry of this.all.slice(this.shown.length, id + 1)) this.shown.push(entry);
  }
}
