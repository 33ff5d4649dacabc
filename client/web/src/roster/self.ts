// Who this device is: its name, its keys, and the room that it belongs to.

import { hex, type Bytes } from "../bytes.js";
import { Identity } from "../crypto.js";
import { EARLIER_KEYS_MAX } from "../format/succession.js";

export interface SelfState {
  /** The relay's origin, such as `https://relay.example`. */
  relay: string;
  /** The id of the room's group at the relay. */
  group: Bytes;
  /** The seed of the room's retention key, which all members share. */
  retentionSeed: Bytes;
  name: string;
  /** The seed of the device's Ed25519 key. */
  seed: Bytes;
  /** The seeds that this device had before it was readmitted, newest first. A restored relay may know only those. */
  formerSeeds: Bytes[];
}

export class Self {
  /** The device's public key in hex. */
  key!: string;
  identity!: Identity;
  formerIdentities: Identity[] = [];
  private ownKeys = new Set<string>();

  private constructor(readonly state: SelfState) {}

  static async of(state: SelfState): Promise<Self> {
    const self = new Self(state);
    await self.deriveKeys();
    return self;
  }

  /** Whether a key is this device's, or has been. */
  isOwn(key: string): boolean {
    return this.ownKeys.has(key);
  }

  /** Switches to a new key after a readmission, and keeps the old one as a former key. This runs inside a change. */
  async takeKey(seed: Bytes): Promise<void> {
    const { state } = this;
    state.formerSeeds = [state.seed, ...state.formerSeeds].slice(0, EARLIER_KEYS_MAX);
    state.seed = seed;
    await this.deriveKeys();
  }

  private async deriveKeys(): Promise<void> {
    const { seed, formerSeeds } = this.state;
    this.formerIdentities = await Promise.all(formerSeeds.map((former) => Identity.fromSeed(former)));
    this.identity = await Identity.fromSeed(seed);
    this.key = hex(this.identity.publicKey);
    this.ownKeys = new Set([this.identity, ...this.formerIdentities].map(({ publicKey }) => hex(publicKey)));
  }
}
