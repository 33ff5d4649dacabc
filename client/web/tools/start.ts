// `npm start`: serves the app, with a temporary relay or for one that is running.

import { parseArgs } from "node:util";
import { Relay } from "./relay.js";
import { buildSite, serveSite } from "./site.js";

const USAGE = `usage: npm start -- [--relay URL] [--port PORT]

  --relay URL   use the relay that runs at this address, instead of a temporary one
  --port PORT   serve the app on this port of localhost`;

/** A browser keeps a page's devices by its address, so the page of a lasting relay needs a lasting port. */
const PORT_FOR_RUNNING_RELAY = 8080;

async function startWithTemporaryRelay(port: number): Promise<void> {
  const site = await buildSite();
  const relay = await Relay.start();
  const stop = () => void relay.remove().finally(() => process.exit());
  for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) process.on(signal, stop);

  try {
    const { url } = await serveSite(site, { webTransport: await relay.webTransport() }, port);
    const { link, code } = relay.firstInvite;
    console.log(`A temporary relay is running. Ctrl-C stops it and deletes its data.

Open this address and create the room:

  ${url}#${link}&code=${code}

Then press Invite, and open that link in a second window.`);
  } catch (error) {
    await relay.remove();
    throw error;
  }
}

async function startForRelay(relay: string, port: number): Promise<void> {
  if (!/^(http|ws)s?:\/\//.test(relay)) throw new Error("--relay takes an address such as https://relay.example");
  const { url } = await serveSite(await buildSite(), { relay }, port);
  console.log(`Open ${url} and enter an invite of the relay at ${relay}. Its first invite creates the room.`);
}

try {
  const options = { relay: { type: "string" }, port: { type: "string" }, help: { type: "boolean" } } as const;
  const { relay, port, help } = parseArgs({ options }).values;
  if (help) console.log(USAGE);
  else if (relay) await startForRelay(relay, Number(port ?? PORT_FOR_RUNNING_RELAY));
  else await startWithTemporaryRelay(Number(port ?? 0));
} catch (error) {
  console.error(`${error instanceof Error ? error.message : String(error)}\n\n${USAGE}`);
  process.exitCode = 1;
}
