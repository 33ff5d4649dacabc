// A temporary relay on loopback, for `npm start` and the tests.

import { execFile, spawn, spawnSync, type ChildProcess } from "node:child_process";
import { X509Certificate } from "node:crypto";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { mkdtemp, readFile, rm } from "node:fs/promises";
import { createConnection, createServer, type AddressInfo, type Server, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { pipeline } from "node:stream";
import { connect } from "node:tls";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

const REPOSITORY = fileURLToPath(new URL("../../..", import.meta.url));

/** The path of a program: the one in the environment variable, or else the one that `cargo build` makes. */
export function program(variable: string, cargoArguments: string[], builtPath: string): string {
  const given = process.env[variable];
  if (given) return resolve(given);

  const { status } = spawnSync("cargo", ["build", "--locked", ...cargoArguments], {
    cwd: REPOSITORY,
    stdio: ["ignore", 2, 2],
  });
  if (status !== 0)
    throw new Error(`Cargo could not build ${builtPath}. Install Rust, or set ${variable} to the program.`);
  return resolve(REPOSITORY, process.env.CARGO_TARGET_DIR ?? "target", "debug", builtPath);
}

let relayProgram: string | undefined;

export class Relay {
  /** All that the relay has printed, over all its starts. */
  log = "";
  private child: ChildProcess | undefined;

  private constructor(
    readonly folder: string,
    /** The address without TLS, because a browser accepts a self-signed certificate only for WebTransport. */
    readonly url: string,
    private readonly settings: Record<string, string> & { WEALD_RELAY_LISTEN: string },
    private readonly tunnel: Server,
    private readonly reservations: Reservation[],
  ) {}

  static async start(extraSettings: Record<string, string> = {}): Promise<Relay> {
    relayProgram ??= program("RELAY_PROGRAM", [], "drover");
    const folder = await mkdtemp(join(tmpdir(), "drover-web-"));
    const reservations = await Promise.all([reserveAddress(), reserveAddress(), reserveAddress()]);
    const [plain = "", secure = "", observability = ""] = reservations.map(({ address }) => address);
    const tunnel = await tunnelTo(secure);
    const settings = {
      DROVER_DATA_DIR: join(folder, "data"),
      DROVER_PLAIN_LISTEN: plain,
      DROVER_PUBLIC_URL: `http://${addressOf(tunnel)}`,
      DROVER_SHARDS: "1",
      WEALD_RELAY_LISTEN: secure,
      WEALD_RELAY_OBSERVABILITY_LISTEN: observability,
      WEALD_RELAY_TLS: "dev",
      WEALD_RELAY_MIN_ENC: "mls",
      ...extraSettings,
    };

    const relay = new Relay(folder, `http://${plain}`, settings, tunnel, reservations);
    await relay.run(/invite code +\S+\n/).catch(async (error: unknown) => {
      await relay.remove();
      throw error;
    });
    return relay;
  }

  /** The origin of the relay's files. */
  get publicUrl(): string {
    return `http://${addressOf(this.tunnel)}`;
  }

  /** The origin of the operator's routes. */
  get privateUrl(): string {
    return `http://${this.settings.WEALD_RELAY_OBSERVABILITY_LISTEN ?? ""}`;
  }

  get pid(): number | undefined {
    return this.child?.pid;
  }

  get firstInvite(): { link: string; code: string } {
    const [, token = ""] = /invite link +\S+\/join\/(\w+)/.exec(this.log) ?? [];
    const [, code = ""] = /invite code +(\S+)/.exec(this.log) ?? [];
    return { link: `${this.url}/join/${token}`, code };
  }

  async webTransport(): Promise<{ url: string; certificateHash: string }> {
    const certificate = new X509Certificate(await readFile(join(this.folder, "data", "dev-cert.pem")));
    const certificateHash = certificate.fingerprint256.replaceAll(":", "");
    return { url: `https://${this.settings.WEALD_RELAY_LISTEN}/v1`, certificateHash };
  }

  /** Starts the process, and waits until it has printed something that matches. */
  async run(ready = /genesis key already exists/, changedSettings: Record<string, string> = {}): Promise<void> {
    Object.assign(this.settings, changedSettings);
    const child = spawn(relayProgram ?? "", [], {
      cwd: this.folder,
      env: this.settings,
      stdio: ["ignore", "pipe", "pipe"],
    });
    this.child = child;
    const start = this.log.length;

    await new Promise<void>((resolve, reject) => {
      let isReady = false;
      const record = (chunk: Buffer) => {
        this.log += chunk.toString();
        isReady ||= ready.test(this.log.slice(start));
        if (isReady) resolve();
      };
      child.stdout.on("data", record);
      child.stderr.on("data", record);
      child.on("error", reject);
      child.on("close", () => reject(new Error(`The relay has stopped:\n${this.log.slice(start)}`)));
    });
  }

  /** Runs another command of the program, with the relay's settings. */
  async command(...words: string[]): Promise<string> {
    const { stdout } = await promisify(execFile)(relayProgram ?? "", words, { cwd: this.folder, env: this.settings });
    return stdout;
  }

  /** Ends the process, and waits for that. With SIGTERM it stops gracefully. */
  async kill(signal: NodeJS.Signals = "SIGKILL"): Promise<void> {
    if (this.child?.kill(signal)) await once(this.child, "close");
  }

  async remove(): Promise<void> {
    await this.kill();
    this.tunnel.close();
    for (const reservation of this.reservations) reservation.release();
    await rm(this.folder, { recursive: true, force: true });
  }
}

/** The relay serves files only with TLS. This offers them without, since a browser would refuse its certificate. */
async function tunnelTo(address: string): Promise<Server> {
  const { hostname, port } = new URL(`https://${address}`);
  const server = createServer((client) => {
    const relay = connect({ host: hostname, port: Number(port), rejectUnauthorized: false });
    pipeline(client, relay, client, () => undefined);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  return server;
}

function addressOf(server: Server): string {
  return `127.0.0.1:${(server.address() as AddressInfo).port}`;
}

/** A loopback address that the relay can listen on, and that the kernel gives to nobody else until it is released. */
interface Reservation {
  address: string;
  release(): void;
}

/**
 * A port that is merely closed again may go to any other socket before the relay has started, or while a test has it
 * stopped. So an open connection holds the port, which does not keep a new listener from it.
 */
export async function reserveAddress(): Promise<Reservation> {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  const address = addressOf(server);

  const client = createConnection(port, "127.0.0.1").unref();
  const [accepted] = (await once(server, "connection")) as [Socket];
  accepted.unref();
  server.close();

  if (await isFreeForUdp(port)) return { address, release: () => client.end() };
  client.end();
  return reserveAddress();
}

/** QUIC uses the same port number as the listener with TLS. */
async function isFreeForUdp(port: number): Promise<boolean> {
  const socket = createSocket("udp4");
  try {
    await once(socket.bind(port, "127.0.0.1"), "listening");
    return true;
  } catch {
    return false;
  } finally {
    socket.close();
  }
}
