// Builds the app's static files, and serves them on this machine.

import { once } from "node:events";
import { createServer, type Server } from "node:http";
import type { AddressInfo } from "node:net";
import { basename, extname } from "node:path";
import { fileURLToPath } from "node:url";
import { build } from "esbuild";

const CONTENT_TYPES: Record<string, string> = {
  ".html": "text/html; charset=utf-8",
  ".css": "text/css",
  ".js": "text/javascript",
  ".json": "application/json",
  ".svg": "image/svg+xml",
};

/** The files by their names. */
export type Site = Map<string, Uint8Array | string>;

export async function buildSite(): Promise<Site> {
  const { outputFiles } = await build({
    absWorkingDir: fileURLToPath(new URL("../app", import.meta.url)),
    entryPoints: ["index.html", "style.css", "icon.svg", "main.ts", "capture.ts"],
    loader: { ".html": "copy", ".css": "copy", ".svg": "copy" },
    bundle: true,
    format: "esm",
    outdir: "site",
    write: false,
  });
  return new Map(outputFiles.map(({ path, contents }) => [basename(path), contents]));
}

/** Serves the site with these settings on loopback. Port 0 picks a free one. */
export async function serveSite(site: Site, settings: object, port: number): Promise<{ url: string; server: Server }> {
  const files: Site = new Map([...site, ["settings.json", JSON.stringify(settings)]]);
  const server = createServer((request, response) => {
    const name = request.url?.split("?")[0]?.slice(1) || "index.html";
    const file = files.get(name);
    if (file === undefined) response.writeHead(404).end();
    else
      response.writeHead(200, { "content-type": CONTENT_TYPES[extname(name)], "cache-control": "no-cache" }).end(file);
  });

  await once(server.listen(port, "127.0.0.1"), "listening");
  return { url: `http://localhost:${(server.address() as AddressInfo).port}/`, server };
}
