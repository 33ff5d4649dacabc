// The programs of each page in docs/clients work, twice, with just the steps on that page.

import assert from "node:assert/strict";
import { cp, mkdir, mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { after, test, type TestContext } from "node:test";
import { fileURLToPath } from "node:url";
import { Room, type Invite as RoomInvite } from "../src/index.js";
import { fileStore } from "../src/node.js";
import { program, reserveAddress } from "../tools/relay.js";
import { App, launch } from "./browser.js";
import { inviteIn, Reader, type Invite } from "./reader.js";
import { SLOW, until } from "./support.js";

const SOURCES = fileURLToPath(new URL("..", import.meta.url));
const rustProgram = program("FIRST_CLIENT_PROGRAM", ["--example", "first_client"], "examples/first_client");

// The steps run `npm ci`, so they get a copy of the sources in place of the clone that other tests are using.
const home = await mkdtemp(join(tmpdir(), "drover-manual-"));
const clone = join(home, "drover");
const project = join(home, "project");
after(() => rm(home, { recursive: true }));

let installation: Promise<void> | undefined;

/** Installs the library in the project. Both pages for TypeScript share that step of the first one. */
async function install(t: TestContext): Promise<void> {
  const reader = await Reader.of(t, "typescript.md");
  const isSource = (path: string) => !["node_modules", "dist"].includes(basename(path));
  await cp(SOURCES, join(clone, "client/web"), { recursive: true, filter: isSource });
  await mkdir(project);
  await reader.run(reader.command("npm pack").replaceAll("path/to/drover", clone), project);
}

/** Puts a page's programs into the project, and checks their types. */
async function startProject(t: TestContext, pageName: string): Promise<Reader> {
  await (installation ??= install(t));
  const reader = await Reader.of(t, pageName);
  const names = await reader.savePrograms(project);

  const modules = join(SOURCES, "node_modules");
  const options = `--noEmit --strict --skipLibCheck --module nodenext --target es2023 --types node`;
  await reader.run(`'${modules}/.bin/tsc' ${options} --typeRoots '${modules}/@types' ${names.join(" ")}`, project);
  return reader;
}

test("a project with CommonJS modules finds the package and its types", SLOW, async (t) => {
  await (installation ??= install(t));
  const reader = await Reader.of(t, "typescript.md");
  const program = `import { Room } from "drover-client";
    import { fileStore } from "drover-client/node";
    Room.open({ store: fileStore("empty.store") }).catch((error) => console.log(error.code));`;
  await writeFile(join(project, "common.cts"), program);

  // Before TypeScript 6, `"module": "commonjs"` implies this resolution, which does not read `exports`.
  const modules = join(SOURCES, "node_modules");
  const options = `--strict --skipLibCheck --module commonjs --moduleResolution node10 --ignoreDeprecations 6.0`;
  await reader.run(`'${modules}/.bin/tsc' ${options} --target es2023 common.cts`, project);
  assert.match(await reader.run("node common.cjs", project), /^no-room$/m);
});

test("the first client in TypeScript runs again and again, without TLS and with it", SLOW, async (t) => {
  const reader = await startProject(t, "typescript.md");
  const relay = await reader.startRelay("TLS=off");
  const invite = inviteIn(relay.output);
  const greets = async (words: string) =>
    assert.match(await reader.run(reader.command(words, invite), project), /^Bob reads: hello$/m);

  await greets("first.ts");
  await greets("first.ts");

  await relay.stop();
  await reader.startRelay("TLS=dev");
  await greets("NODE_EXTRA_CA_CERTS");
  await greets("NODE_EXTRA_CA_CERTS");
});

/** Follows "A room to try them in", and returns the app in which Alice has created that room. */
async function startRoom(t: TestContext) {
  const reader = await startProject(t, "own-app.md");
  await reader.startRelay("TLS=off");
  const first = inviteIn(await reader.run(reader.command("workspace new"), reader.relayFolder));
  const site = reader.start(`${reader.command("npm start")} --port 0`, join(clone, "client/web"));
  await site.prints(/Open \S+ and/);

  const browser = await launch();
  t.after(() => browser.close());
  const app = await App.open(await browser.newContext(), /Open (\S+)/.exec(site.output)?.[1] ?? "");
  await app.page.getByLabel("Invite link").first().fill(first.link);
  await app.enter("Alice", first.code);
  return { reader, app };
}

test("the poll counts the members' votes, and starts again with the same command", SLOW, async (t) => {
  const { reader, app } = await startRoom(t);
  const carolsCommand = reader.command("poll.ts", await app.invite());
  const carol = reader.start(carolsCommand, project);
  await carol.prints(/^Votes: tea$/m);
  reader.start(reader.command("poll.ts", await app.invite()).replace("Carol tea", "Dave coffee"), project);
  await carol.prints(/^Votes: coffee, tea$/m);
  await carol.stop();
  await reader.start(carolsCommand, project).prints(/^Votes: coffee, tea$/m);
});

test("the bot answers, also after it has been moved and after it has been restored", SLOW, async (t) => {
  const { reader, app } = await startRoom(t);
  const command = reader.command("bot.ts", await app.invite());
  const echoes = async (text: string) => {
    await app.say(`!echo ${text}`);
    await app.shows(".message", `Alice said: ${text}`);
  };

  const original = reader.start(command, project);
  await app.shows(".notice", "Echo joined");
  await echoes("hello");
  const backup = await mkdtemp(join(home, "backup-"));
  await reader.run(reader.command("cp -p").replace("FOLDER", backup), project);

  // A folder inside the project stands for the other machine. The bot also answers what it has missed on its way.
  await original.stop("SIGKILL");
  await app.say("!echo meanwhile");
  const elsewhere = await mkdtemp(join(project, "elsewhere-"));
  await reader.savePrograms(elsewhere);
  await reader.run(reader.command("cp -p").replace("FOLDER", elsewhere), project);
  const moved = reader.start(command, elsewhere);
  await app.shows(".message", "Alice said: meanwhile");

  await moved.stop();
  await cp(backup, elsewhere, { recursive: true });
  const restored = reader.start(command, elsewhere);
  await app.page.getByRole("button", { name: "Review" }).click();
  await restored.prints(new RegExp(`code: ${await app.page.locator("#readmission-code").innerText()}`));
  await app.page.locator("#confirm-readmission").click();
  await app.shows(".notice", "Echo was let back in");
  await echoes("back again");
});

test("the sign-up service removes an account's devices and invites after a restart, and no others", SLOW, async (t) => {
  const { reader, app } = await startRoom(t);
  const reservation = await reserveAddress();
  t.after(() => reservation.release());
  const onPort = (command: string) => command.replace(/8080(?=$|\/)/, reservation.address.split(":")[1] ?? "");
  const request = async (method: string, account: string) => {
    const command = onPort(reader.command(`-X ${method}`)).replace("/ada", `/${account}`);
    return JSON.parse(await reader.run(`${command} --silent`, project)) as RoomInvite;
  };

  const command = onPort(reader.command("signup.ts", await app.invite({ host: true })));
  const first = reader.start(command, project);
  await first.prints(/^Listening$/m);
  const invites = [];
  for (const account of ["ada", "ada", "eve", "ada"]) invites.push(await request("POST", account));
  await first.stop();

  // All guests take the same name, and Alice lets them in while the service is away.
  const stores = await mkdtemp(join(home, "guests-"));
  const enter = async (invite: RoomInvite) => {
    const store = fileStore(join(stores, invite.id));
    const room = await Room.join({ ...invite, name: "Chief Executive", store });
    t.after(() => room.close());
    await room.ready();
    return room;
  };
  const [laptop, phone, eve] = (await Promise.all(invites.slice(0, 3).map(enter))) as [Room, Room, Room];

  await reader.start(command, project).prints(/^Listening$/m);
  assert.deepEqual(await request("DELETE", "ada"), { removed: 2 });
  await until("both devices are out", () => laptop.status === "removed" && phone.status === "removed");
  await assert.rejects(enter(invites[3] as RoomInvite), { code: "invite-used" });
  await eve.send("still here");
  await app.shows(".message", "still here");
  assert.deepEqual(await request("DELETE", "ada"), { removed: 0 });
});

// The test `the_rust_tutorial_shows_the_example` checks that the example is the page's program.
test("the first client in Rust runs with each new invite, over WebSocket and QUIC", SLOW, async (t) => {
  const reader = await Reader.of(t, "rust.md");
  let workspaces = 0;
  const newInvite = async () => {
    const command = reader.command("workspace new").replace("NAME", `try-${++workspaces}`);
    return inviteIn(await reader.run(command, reader.relayFolder));
  };
  const receives = async (words: string, invite: Invite) => {
    const command = reader.command(words, invite).replace("cargo run --", `'${rustProgram}'`);
    assert.equal(await reader.run(command, home), /```text\n(.*?)```/s.exec(reader.page)?.[1]);
  };

  const relay = await reader.startRelay("TLS=off");
  await receives("-- ws://", inviteIn(relay.output));
  await receives("-- ws://", await newInvite());

  await relay.stop();
  await reader.startRelay("TLS=dev");
  await receives("-- quic://", await newInvite());
  await receives("-- quic://", await newInvite());
});

test("a relay passes the check of conformance twice", SLOW, async (t) => {
  const reader = await Reader.of(t, "conformance.md");
  await reader.startRelay("TLS=off");
  await reader.run(reader.command("--junit"), reader.relayFolder);
  await reader.run(reader.command("--junit"), reader.relayFolder);
});
