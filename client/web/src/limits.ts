// The bounds on what a device keeps, which ordinary use does not meet. They are not settings, and are in one object
// only so that the model test can make them small enough to be reached.

export const limits = {
  /** For how many fully read epochs a device keeps the keys, so that it can decrypt envelopes that are stored late. */
  pastEpochs: 8,
  /** How many conversations a device subscribes to. A relay allows a connection 256 groups, and the room is one. */
  conversationsFollowed: 255,
  /** How many conversations a device accepts from one other member, including those that have ended. */
  conversationsPerStarter: 4096,
  /**
   * How many of one member's generations a device keeps in a conversation that it has read to the end. The member
   * writes only to its latest.
   */
  generationsPerMaker: 64,
  /** How many ranges of missing counters are tracked for one author, who could otherwise create any number of them. */
  holesPerChain: 1000,
  /**
   * How many hashes of unreadable or refused envelopes a device keeps. A host passes them to a guest, since an author's
   * next payload may follow one. Any admitted device can send junk, so the list needs a bound.
   */
  passedOver: 64,
  /** How many former members a device remembers. Forgetting one is safe, because an unknown key has no rights. */
  exits: 4096,
  /** How many requests for readmission are kept for one member. Each restored copy of its device may make one. */
  requestsPerMember: 8,
  /**
   * How many reports are kept from signers that are not members. A host's report could name any number of keys as hosts
   * of another side of a split, and each of those may report too.
   */
  outsideReports: 64,
  /**
   * How many open invites are kept for each other host, how many closed ones in all, and for how many guests that are
   * not members a host remembers the invite.
   */
  invites: 4096,
};
