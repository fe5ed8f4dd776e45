// Chromium for the browser tests. A script error, a policy violation or a request to another host fails the test.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { gunzipSync } from "node:zlib";
import { chromium, type Page } from "playwright-core";

const PATIENCE_MS = Number(process.env.PATIENCE_MS ?? 120_000);

export const MARKUP = "<img src=x onerror=alert(1)>";

export type Steps = Record<string, (page: Page) => Promise<void>>;

export const env = (name: string) => process.env[name] ?? assert.fail(`${name} is not set`);
export const run = (program: string, args: string[], input = "") =>
  execFileSync(program, args, { input, encoding: "utf8" }).trim();
export const kubectl = (args: string, input = "") => run("kubectl", args.split(" "), input);

export async function until(what: string, holds: () => boolean | Promise<boolean>) {
  const end = Date.now() + PATIENCE_MS;
  while (!(await holds())) {
    assert.ok(Date.now() < end, `not in time: ${what}`);
    await new Promise((resolve) => setTimeout(resolve, 300));
  }
}

/**
 * `origins` may be requested. With SCREENSHOTS set to a directory, each step leaves a picture there. With UNEMBEDDED set, the
 * script and styles come from ui/dist, so that the program need not be rebuilt.
 */
export async function browse(origins: string[], steps: Steps) {
  const executablePath = process.env.CHROMIUM ?? run("sh", ["-c", "command -v chromium"]);
  const browser = await chromium.launch({
    executablePath,
    timeout: PATIENCE_MS,
    args: ["--disable-gpu", "--disable-quic", "--no-proxy-server"],
  });
  const context = await browser.newContext({ ignoreHTTPSErrors: true, viewport: { width: 1360, height: 860 } });
  context.setDefaultTimeout(PATIENCE_MS);
  if (process.env.UNEMBEDDED) {
    await context.route("**/ui/app.*", (route) => {
      const name = route.request().url().split("/").pop() ?? "";
      const contentType = name.endsWith("js") ? "text/javascript" : "text/css";
      return route.fulfill({ contentType, body: gunzipSync(readFileSync(`dist/${name}.gz`)) });
    });
  }
  const page = await context.newPage();
  const faults: string[] = [];
  page.on("pageerror", (error) => faults.push(error.stack ?? error.message));
  page.on("dialog", (dialog) => faults.push(`a script opened a dialog: ${dialog.message()}`));
  page.on(
    "console",
    (message) => /Content Security Policy|Trusted/.test(message.text()) && faults.push(message.text()),
  );
  page.on(
    "request",
    (request) => origins.includes(new URL(request.url()).origin) || faults.push(`requested ${request.url()}`),
  );
  try {
    for (const [name, step] of Object.entries(steps)) {
      try {
        await step(page);
        assert.deepEqual(faults, []);
      } catch (error) {
        console.log(
          `FAIL ${name}, at ${page.url()}:\n${(await page.locator("main").innerText()).slice(-2500)}\n${faults.join("\n")}`,
        );
        throw error;
      } finally {
        if (process.env.SCREENSHOTS)
          await page.screenshot({ path: `${process.env.SCREENSHOTS}/${name.replace(/\W+/g, "-")}.png` });
      }
      console.log(`ok   ${name}`);
    }
  } finally {
    await browser.close();
  }
}

export const region = (page: Page, name: string) => page.getByRole("region", { name, exact: true });
export const sees = (where: Pick<Page, "getByText">, text: string | RegExp) => where.getByText(text).first().waitFor();
export const press = (where: Pick<Page, "getByRole">, name: string) =>
  where.getByRole("button", { name, exact: true }).first().click();
export const open = (page: Page, hash: string) => page.evaluate((it) => (location.hash = it), hash);

/** Presses a button, and the one of the same name in the dialog that it opens. */
export async function confirm(
  page: Page,
  verb: string,
  fill?: () => Promise<void>,
  where: Pick<Page, "getByRole"> = page,
) {
  await press(where, verb);
  await fill?.();
  await press(page.getByRole("dialog"), verb);
  await page.getByRole("dialog").waitFor({ state: "detached" });
}
