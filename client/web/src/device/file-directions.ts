// One attempt at an upload, and one at a download: asking the relay for the file's address, and moving what is missing.

import { EMPTY, fromUtf8, type Bytes } from "../bytes.js";
import { isRefusal, malformed, RoomError } from "../error.js";
import { askBlob } from "../log/retention.js";
import { asBytes, asUint, type Value } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { GROUP_UNKNOWN } from "../relay/frames.js";
import type { Direction, Tally } from "./file-loop.js";
import { askKept, get, isNode, isResumable, lost, put, putWithXhr, type Received } from "./file-requests.js";
import type { Meter } from "./meter.js";
import type { Patience } from "./patience.js";
import type { Session } from "./session.js";
import type { Kind, Transfers, Watch } from "./transfers.js";

const Request = { PUT: 1, GET: 2 } as const;
const Answer = { UPLOAD: 1, EXISTS: 2, DOWNLOAD: 4 } as const;

/** What decides where files may be sent to and fetched from. */
export interface Origins {
  /** The relay's own origin. */
  relay: string;
  /** The option `fileOrigins`. */
  listed: string[] | undefined;
}

/** What a transfer works with. All but the meter are shared by a device's transfers. */
export interface Means {
  session: Session;
  patience: Patience;
  transfers: Transfers;
  origins: Origins;
  meter: Meter;
}

/** What the relay keeps a file under. */
export interface ObjectName {
  group: Bytes;
  /** The hash of the ciphertext. */
  digest: Bytes;
}

/** A file's address, and the connection on which the relay has just answered. */
interface Address {
  url: string;
  connection: Connection;
}

export class Upload implements Direction {
  readonly isUpload = true;
  /** The connection on which the relay was last asked about the file. */
  askedOn: Connection | undefined;
  /** Whether bytes have been sent to the relay since it last said how many it has kept. */
  private hasUncountedBytes = false;

  /** `hasBegun` says whether the relay may have a part of the file, as it may from an earlier call. */
  constructor(
    private readonly means: Means,
    private readonly name: ObjectName,
    private readonly ciphertext: Bytes,
    private hasBegun: boolean,
  ) {}

  get length(): number {
    return this.ciphertext.length;
  }

  async attempt(tally: Tally): Promise<void> {
    const { meter } = this.means;
    const address = await this.askForAddress();
    if (!address) return;

    const canResume = isResumable(address.url, this.length);
    const from = canResume && this.hasBegun ? await this.askKept(address) : 0;
    tally.noteOffset(from);
    if (from === this.length) return;

    this.hasBegun = true;
    this.hasUncountedBytes = canResume;
    meter.noteBytes(from);
    const rest = { bytes: this.ciphertext, from };
    const hiddenBytes = this.usesXhr || isNode() ? 0 : this.length;
    const send = this.usesXhr ? putWithXhr : put;
    await request(this.means, address, { isUpload: true, hiddenBytes, canResume }, (watch) =>
      send(address.url, rest, watch, meter.noteBytes),
    );
  }

  async recount(tally: Tally): Promise<void> {
    if (!this.hasUncountedBytes) return;
    const address = await this.askForAddress();
    if (!address) return tally.noteOffset(this.length);
    if (!isResumable(address.url, this.length)) return;

    try {
      tally.noteOffset(await this.askKept(address));
    } catch (error) {
      // If the question fails too, the attempt has gained nothing that could be used.
      if (error instanceof RoomError) throw error;
    }
  }

  /** Whether to send with `XMLHttpRequest`, which shows progress. A redirect could lead it from the listed origins. */
  private get usesXhr(): boolean {
    const { meter, origins } = this.means;
    return meter.isWatched && !origins.listed && typeof XMLHttpRequest !== "undefined";
  }

  /** Returns a new address, or `undefined` if an earlier attempt has stored the whole file. */
  private async askForAddress(): Promise<Address | undefined> {
    const { meter, origins, patience } = this.means;
    const { group, digest } = this.name;
    return patience.ask(async (connection) => {
      const { form, fields } = await askBlob(connection, Request.PUT, [EMPTY, group, digest, this.length]);
      this.askedOn = connection;
      if (form === Answer.EXISTS) return undefined;
      if (form !== Answer.UPLOAD) throw malformed("no address for the upload");
      return { url: urlIn(fields[0], origins), connection };
    }, meter);
  }

  private askKept(address: Address): Promise<number> {
    this.hasUncountedBytes = false;
    return request(this.means, address, { isUpload: true, canResume: true }, (watch) =>
      askKept(address.url, this.length, watch, this.usesXhr),
    );
  }
}

export class Download implements Direction {
  readonly isUpload = false;
  private received: Received | undefined;
  /**
   * The address that the attempts share, because each new one counts against the device's limit for the day. Its expiry
   * is by the wall clock, which also runs while a device sleeps.
   */
  private granted: { url: string; expiresAt: number } | undefined;

  constructor(
    private readonly means: Means,
    private readonly name: ObjectName,
    readonly length: number,
  ) {}

  /** The bytes that have arrived. */
  get ciphertext(): Bytes {
    return this.received?.bytes.subarray(0, this.received.length) ?? EMPTY;
  }

  async attempt(tally: Tally): Promise<void> {
    const { meter, patience } = this.means;
    const address = await patience.ask((connection) => this.addressOn(connection), meter);

    // The buffer is made late, because many downloads may be waiting for their addresses.
    const received = (this.received ??= { bytes: new Uint8Array(this.length), length: 0 });
    const onChunk = () => {
      tally.noteOffset(received.length);
      meter.noteBytes(received.length);
    };
    try {
      await request(this.means, address, { isUpload: false, canResume: true }, (watch) =>
        get(address.url, received, watch, onChunk),
      );
    } catch (error) {
      // A connection may break after the last byte.
      if (error instanceof RoomError || received.length < this.length) throw error;
    }
  }

  forgetAddress(): void {
    this.granted = undefined;
  }

  private async addressOn(connection: Connection): Promise<Address> {
    // The expiry cannot be left to the server. A bucket's refusal may lack the headers of CORS, and a browser then
    // reports a broken connection.
    if (this.granted && Date.now() < this.granted.expiresAt) {
      const { url } = this.granted;
      // The ping finds an outage that has not been noticed yet, in which the attempts would be used up.
      await connection.ping();
      return { url, connection };
    }

    const askedAt = Date.now();
    const asking = askBlob(connection, Request.GET, [EMPTY, this.name.group, this.name.digest]);
    // A restored relay may have forgotten the group in which the sender has stored the file.
    const { form, fields } = await asking.catch((error: unknown) => {
      throw isRefusal(error, GROUP_UNKNOWN) ? lost() : error;
    });
    if (form !== Answer.DOWNLOAD) throw lost();

    const url = urlIn(fields[0], this.means.origins);
    this.granted = { url, expiresAt: askedAt + 1000 * asUint(fields[1]) };
    return { url, connection };
  }
}

/** Makes an HTTP request, which is ended if it stalls or if the call is aborted. */
function request<T>(
  { meter, session, transfers }: Means,
  { connection }: Address,
  kind: Omit<Kind, "isAfterOutage">,
  work: (watch: Watch) => Promise<T>,
): Promise<T> {
  const isAfterOutage = () => connection.failure !== undefined && session.live !== undefined;
  return transfers.run({ ...kind, isAfterOutage }, work, meter.signal);
}

/** Decodes a file's address from the relay. Throws unless it is a web address at an allowed origin. */
function urlIn(address: Value | undefined, origins: Origins): string {
  const url = fromUtf8(asBytes(address));
  if (!/^https?:\/\//.test(url) || !URL.canParse(url)) throw malformed("a file's address that is not a web address");

  const { origin } = new URL(url);
  if (isAllowed(origin, origins)) return url;
  const message = `The relay keeps its files at ${origin}, which the option fileOrigins does not list.`;
  throw new RoomError("protocol", message);
}

/**
 * Whether files may be at an origin. Without a list, a relay that has TLS may name only origins that have it too, which
 * keeps a hostile one from the plain HTTP services of a bot's private network.
 */
function isAllowed(origin: string, { relay, listed }: Origins): boolean {
  if (listed) return listed.includes(origin);
  return origin.startsWith("https:") || !relay.startsWith("https:");
}
