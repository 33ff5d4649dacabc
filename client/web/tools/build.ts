// `npm run build`: writes the app to the folder site, for any server of static files.

import { mkdir, writeFile } from "node:fs/promises";
import { buildSite } from "./site.js";

await mkdir("site", { recursive: true });
for (const [name, contents] of await buildSite()) await writeFile(`site/${name}`, contents);
console.log("The app is in the folder site. Serve it over HTTPS.");
