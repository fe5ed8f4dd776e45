// The log panel and the log search, as the administrator through `caravel ui`. KEY_LINK has its key.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import type { Page } from "playwright-core";
import { browse, env, kubectl, open, press, sees, until } from "./browser";

const MARKUP = "<img src=x onerror=alert(1)>";
const SCRIPT = `seq 1200; echo wide $(seq 150); printf '\\033[31mpayment failed\\033[0m ${MARKUP}\\n'; exec sleep 3600`;
const metadata = { name: "shop", labels: { app: "shop" } };
const containers = [{ name: "main", image: "busybox:1.36", command: ["sh", "-c", SCRIPT] }];
const template = { metadata, spec: { terminationGracePeriodSeconds: 0, containers } };
const spec = { selector: { matchLabels: metadata.labels }, template };

const log = (page: Page) => page.getByRole("log");
const scrollsSideways = (page: Page, selector: string) =>
  page.locator(selector).evaluate((it) => it.scrollWidth > it.clientWidth);
const submit = (page: Page) => press(page.locator("main"), "Search");

async function search(page: Page, text: string) {
  await page.getByRole("searchbox", { name: "Text" }).fill(text);
  await submit(page);
}

async function download(page: Page): Promise<string[]> {
  const [file] = await Promise.all([page.waitForEvent("download"), press(page, "Download")]);
  return readFileSync(await file.path(), "utf8")
    .trimEnd()
    .split("\n");
}

kubectl("create namespace logs");
kubectl("-n logs create -f -", JSON.stringify({ apiVersion: "apps/v1", kind: "Deployment", metadata, spec }));

await browse([new URL(env("KEY_LINK")).origin], {
  "a log is wrapped and downloaded": async (page) => {
    await page.goto(env("KEY_LINK"));
    await page.getByRole("link", { name: "Overview" }).waitFor();
    await open(page, "#/deployments.apps/logs/shop/logs");
    await sees(log(page), "payment failed");
    assert.ok(await scrollsSideways(page, ".log"));
    await page.getByLabel("Wrap lines").check();
    await press(page, "Show 202 earlier lines");
    await until("all lines are drawn", async () => (await log(page).locator("div div").count()) === 1202);
    assert.ok(!(await scrollsSideways(page, ".log")));
    const lines = await download(page);
    assert.equal(lines.length, 1202);
    assert.match(lines.at(-1) ?? "", /^\S+Z shop-\S+ payment failed <img/);
  },
  "the log of a scaled-away pod is found from its workload": async (page) => {
    kubectl("-n logs scale deployment shop --replicas 0");
    await page.getByRole("link", { name: "Search older logs" }).click();
    assert.equal(await page.getByLabel("Pods").inputValue(), "deployment/shop");
    await until("the pod has left its node", async () => {
      await search(page, "PAYMENT");
      await sees(page, /^1 line,/);
      return (await page.locator("main").innerText()).includes("(deleted)");
    });
    assert.ok((await log(page).innerText()).endsWith(` (deleted) payment failed ${MARKUP}`));
    assert.equal(await log(page).locator("mark").innerText(), "payment");
  },
  "the page of a deleted pod links to its log": async (page) => {
    const pod = /shop-\S+/.exec(await log(page).innerText())?.[0] ?? "";
    await open(page, `#/pods/logs/${pod}`);
    await page.getByRole("link", { name: "Search its kept logs" }).click();
    await sees(log(page), "payment failed");
    assert.equal(await page.getByLabel("Pods").inputValue(), pod);
  },
  "a search says what it left out, and continues": async (page) => {
    await page.getByLabel("Regular expression").check();
    await search(page, "(");
    await sees(page.getByRole("alert"), "unclosed group");
    await search(page, "^\\d+$");
    await sees(page, "Only the newest matches are shown.");
    assert.equal((await download(page)).length, 1000);
    await press(page, "Older lines");
    await sees(log(page), / 200$/);
  },
  "a search has a time range": async (page) => {
    await page.getByLabel("Time").selectOption("Between…");
    await page.getByLabel("To", { exact: true }).fill("2020-01-01T00:00");
    await submit(page);
    await sees(page, "No lines match.");
  },
  "a search is cancelled": async (page) => {
    await page.route(/report=search/, () => undefined);
    await submit(page);
    await Promise.all([
      page.waitForEvent("requestfailed", (it) => it.url().includes("report=")),
      press(page, "Cancel"),
    ]);
    await sees(page, "The search was cancelled.");
    await page.unroute(/report=search/);
  },
  "a namespace is searched on a phone": async (page) => {
    await page.setViewportSize({ width: 390, height: 844 });
    await open(page, "#/pods?ns=logs");
    await page.getByRole("heading", { name: /^Pods/ }).waitFor();
    await press(page, "Menu");
    await page.getByRole("navigation", { name: "Kinds" }).getByRole("link", { name: "Logs" }).click();
    await search(page, "e ");
    await sees(page, /^1 line,/);
    await sees(log(page), "wide 1 2 3");
    for (const selector of ["main", ".log"]) assert.ok(!(await scrollsSideways(page, selector)), selector);
  },
});
kubectl("delete namespace logs --wait=false");
