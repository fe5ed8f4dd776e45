// Builds `src/` into the gzipped files in `dist/` that the program embeds. With `--check`, fails if they are out of date.

import { build } from "esbuild";
import { existsSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { basename } from "node:path";
import { gunzipSync, gzipSync } from "node:zlib";

const MAX_BYTES = 500_000;

const { outputFiles, metafile } = await build({
  entryPoints: { app: "src/main.tsx" },
  outdir: "dist",
  bundle: true,
  minify: true,
  format: "esm",
  target: "es2023",
  legalComments: "none",
  metafile: true,
  write: false,
});

/** @param {string} name @returns {string} */
function licenseOf(name) {
  const file = readdirSync(`node_modules/${name}`).find((it) => /^licen[sc]e/i.test(it));
  return `==== ${name} ====\n\n${readFileSync(`node_modules/${name}/${file}`, "utf8")}`;
}

const packages = Object.keys(metafile.inputs).flatMap((it) => /node_modules\/((?:@[^/]+\/)?[^/]+)/.exec(it)?.[1] ?? []);
/** @type {Record<string, Uint8Array>} */
const files = {
  ...Object.fromEntries(outputFiles.map((it) => [basename(it.path), it.contents])),
  "index.html": readFileSync("src/index.html"),
  "icon.svg": readFileSync("src/icon.svg"),
  "licenses.txt": Buffer.from([...new Set(packages)].sort().map(licenseOf).join("\n")),
};

let total = 0;
for (const [name, content] of Object.entries(files)) {
  const path = `dist/${name}.gz`;
  // The contents are compared, since zlib's output differs between versions.
  if (!existsSync(path) || !gunzipSync(readFileSync(path)).equals(content)) {
    if (process.argv.includes("--check")) throw new Error(`ui/${path} is out of date: run \`make ui\` and commit it`);
    writeFileSync(path, gzipSync(content, { level: 9 }));
  }
  total += readFileSync(path).length;
}
if (total > MAX_BYTES) throw new Error(`the bundle has ${total} bytes compressed; the limit is ${MAX_BYTES}`);
console.log(`ui/dist: ${Math.round(total / 1000)} KB compressed`);
