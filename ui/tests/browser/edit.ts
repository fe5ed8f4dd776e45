// Writing: Secrets and ConfigMaps by key, the YAML editor, creating, and actions on several rows. The objects are in market.yaml.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import type { Page } from "playwright-core";
import { confirm, kubectl, MARKUP, open, press, region, sees, type Steps, until } from "./browser";

const BINARY = "AP/+gA0KAQ==";
const base64 = (text: string) => Buffer.from(text).toString("base64");
const get = (object: string, path: string) => kubectl(`-n market get ${object} -o jsonpath={${path}}`);
const data = (object: string) => JSON.parse(get(object, ".data")) as Record<string, string>;
const key = (page: Page, name: string) => page.getByRole("group", { name, exact: true });
const editor = (page: Page) => page.getByRole("textbox", { name: "YAML" });
const file = (name: string, buffer: Buffer) => ({ name, mimeType: "application/octet-stream", buffer });

async function hides(page: Page, ...values: string[]) {
  // A locator also reaches into the editor's shadow root.
  const text = (await page.locator("main, .cm-content").evaluateAll((all) => all.map((it) => it.innerHTML))).join();
  for (const value of values)
    assert.ok(!text.includes(value) && !text.includes(base64(value)), `${value} is in the page`);
}

/** Replaces the line that has this text, keeping its indent. */
async function retype(page: Page, old: string, text: string) {
  await page.getByRole("button", { name: "Preview changes" }).waitFor();
  await editor(page).locator(".cm-line", { hasText: old }).first().click();
  for (const name of ["End", "Shift+Home"]) await page.keyboard.press(name);
  await page.keyboard.insertText(text);
}

async function save(page: Page, fill: () => Promise<void>) {
  await fill();
  await press(page.getByRole("dialog"), "Save");
  await page.getByRole("dialog").waitFor({ state: "detached" });
}

async function paste(page: Page, text: string) {
  await editor(page).click();
  await page.keyboard.press("Control+a");
  await page.keyboard.insertText(text);
}

// This step waits for the next discovery, so the main path of `make test` leaves it out.
const undefining: Steps = {
  "an edit's text outlasts its CRD": async (page) => {
    const kind = page.locator('.side [title="sails.example.com"]');
    await open(page, "#/sails.example.com/default/main/yaml");
    await sees(editor(page), "height: 2");
    await press(page, "Edit");
    await retype(page, "- port", "- mine");
    await kind.waitFor();
    kubectl("delete crd sails.example.com");
    await kind.waitFor({ state: "detached" });
    await sees(page.getByRole("alert"), "was deleted meanwhile");
    await sees(editor(page), "- mine");
    await press(page, "Cancel");
  },
};

export const writing: Steps = {
  "a Secret's values are hidden until asked for": async (page) => {
    await open(page, "#/secrets/market/database/yaml");
    await sees(editor(page), "password: (hidden)");
    await hides(page, "hunter2");
    await press(page, "Show values");
    await sees(editor(page), base64("hunter2"));
    await page.getByRole("link", { name: "Summary" }).click();
    await sees(key(page, "key.der"), "binary, 7 B");
    await hides(page, "hunter2");
    await press(key(page, "password"), "Show");
    await sees(key(page, "password"), "hunter2");
  },
  "a Secret is edited by key, and binary values survive": async (page) => {
    await press(key(page, "password"), "Edit");
    await save(page, () => page.getByLabel("Value").fill("Wïnter27"));
    await sees(key(page, "password"), "Wïnter27");
    const download = page.waitForEvent("download");
    await press(key(page, "key.der"), "Download");
    const bytes = readFileSync(await (await download).path());
    await press(page, "Add key");
    await save(page, async () => {
      await page.getByLabel("Key", { exact: true }).fill("copy.der");
      await page.getByLabel("file").setInputFiles(file("a", bytes));
    });
    await press(key(page, "copy.der"), "Edit");
    await sees(page.getByRole("dialog"), "would damage it");
    await press(page, "Cancel");
    await confirm(page, "Remove", undefined, key(page, "user"));
    await key(page, "user").waitFor({ state: "detached" });
    assert.deepEqual(data("secret/database"), { "copy.der": BINARY, "key.der": BINARY, password: base64("Wïnter27") });
  },
  "plain text in a Secret's data is caught, and the diff hides values": async (page) => {
    await page.getByRole("link", { name: "YAML" }).click();
    await editor(page).waitFor();
    await press(page, "Edit");
    await retype(page, "password: (hidden)", "password: Winter27");
    await press(page, "Preview changes");
    await sees(page.getByRole("alert"), /looks like plain text.*password/);
    await retype(page, "password: Winter27", `password: ${base64("Spring28")}`);
    await press(page, "Preview changes");
    await sees(region(page, "Changes"), /^\+ +password: \(hidden, changed\)/);
    await hides(page, "hunter2", "Wïnter27", "Spring28");
    await press(page, "Apply");
    await until("it is stored", () => data("secret/database").password === base64("Spring28"));
    assert.equal(data("secret/database")["key.der"], BINARY);
    assert.match(get("secret/database", ".metadata.annotations"), /hunter2/);
  },
  "a Secret's draft is hidden again after a visit to another page": async (page) => {
    await press(page, "Show values");
    await sees(editor(page), base64("Spring28"));
    await press(page, "Edit");
    await page.getByRole("link", { name: "Summary" }).click();
    await key(page, "password").waitFor();
    await page.getByRole("link", { name: "YAML" }).click();
    await sees(page, "You have an unsaved edit");
    await hides(page, "Spring28");
    await press(page, "Show values");
    await sees(editor(page), base64("Spring28"));
    await press(page, "Cancel");
  },
  "a ConfigMap's text stays text, with its line endings": async (page) => {
    await open(page, "#/configmaps/market/settings");
    await press(region(page, "Data"), "Show values");
    await sees(key(page, "banner.html"), `␛[31m${MARKUP}\ufffd`);
    await press(key(page, "windows.ini"), "Edit");
    await save(page, () => page.getByLabel("Value").fill("[main]\nport=2\n"));
    assert.equal(data("configmap/settings")["windows.ini"], "[main]\r\nport=2\r\n");
    await sees(key(page, "windows.ini"), "port=2");
    await press(key(page, "mode"), "Edit");
    kubectl('-n market patch configmap settings -p {"data":{"mode":"theirs"}}');
    await sees(key(page, "mode"), "theirs");
    await press(page.getByRole("dialog"), "Save");
    await sees(page.getByRole("dialog"), "Someone else changed this key");
    await press(page, "Cancel");
  },
  "an unquoted value means what it means to the server": async (page) => {
    await open(page, "#/configmaps/market/settings/yaml");
    await sees(editor(page), "mode: theirs");
    await press(page, "Edit");
    await retype(page, "mode: theirs", "mode: 0022");
    await press(page, "Preview changes");
    await press(page, "Apply");
    await until("it is stored", () => data("configmap/settings").mode === "0022");
  },
  "the pods that use an object are searched beyond the first page on request": async (page) => {
    const pods = (url: URL) => url.pathname === "/api/v1/namespaces/market/pods";
    await page.route(pods, (it) =>
      it.continue({
        url: it
          .request()
          .url()
          .replace(/limit=250\b/, "limit=1"),
      }),
    );
    await open(page, "#/secrets/market/database");
    await sees(region(page, "Used by Pods"), "The search stopped after 1 pod.");
    await press(page, "Search all pods");
    await region(page, "Used by Pods").getByRole("link", { name: "till" }).waitFor();
    await page.unroute(pods);
  },
  "a dialog does not pass to an object that is created again": async (page) => {
    await open(page, "#/configmaps/market/settings");
    await key(page, "mode").waitFor();
    await press(page, "Delete");
    await page.getByRole("dialog").waitFor();
    kubectl("-n market replace --force -f -", kubectl("-n market get configmap settings -o json"));
    await page.getByRole("dialog").waitFor({ state: "detached" });
  },
  "an edit's text outlasts its key and its object": async (page) => {
    const manifest = kubectl("-n market create configmap settings --from-literal=mode=new --dry-run=client -o json");
    const dialog = page.getByRole("dialog");
    await press(key(page, "mode"), "Edit");
    await page.getByLabel("Value").fill("mine");
    kubectl('-n market patch configmap settings -p {"data":{"mode":null}}');
    await sees(dialog, "Someone else removed this key");
    kubectl("-n market replace --force -f -", manifest);
    await sees(dialog, "deleted and created again");
    assert.equal(await page.getByLabel("Value").inputValue(), "mine");
    await press(page, "Cancel");
    await page.getByRole("link", { name: "YAML" }).click();
    await sees(editor(page), "mode: new");
    await press(page, "Edit");
    await retype(page, "mode: new", "mode: mine");
    await press(page, "Preview changes");
    await region(page, "Changes").waitFor();
    kubectl("-n market delete configmap settings");
    await sees(page.getByRole("alert"), "was deleted meanwhile");
    await sees(editor(page), "mode: mine");
    kubectl("-n market create -f -", manifest);
    await sees(page.getByRole("alert"), "deleted and created again");
    await sees(editor(page), "mode: mine");
    await press(page, "Cancel");
    await sees(editor(page), "mode: new");
  },
  ...(process.env.MAIN_PATH_ONLY ? {} : undefining),
  "YAML is edited with the schema's help and a dry run": async (page) => {
    await open(page, "#/deployments.apps/market/stuck/yaml");
    await editor(page).waitFor();
    await press(page, "Edit");
    await retype(page, "revisionHistoryLimit: 10", "revisionHistoryLimt: 7");
    await sees(editor(page).locator(".cm-lintRange-error"), "revisionHistoryLimt");
    await press(page, "Preview changes");
    await sees(page.getByRole("alert"), 'unknown field "spec.revisionHistoryLimt"');
    await retype(page, "revisionHistoryLimt", "revisionHis");
    await page.keyboard.press("Control+Space");
    await page.getByRole("option", { name: /^revisionHistoryLimit/ }).click();
    await page.keyboard.insertText("7");
    await sees(
      page.getByRole("note", { name: "Field" }),
      /spec.revisionHistoryLimit integer The number of old ReplicaSets/,
    );
    await press(page, "Preview changes");
    await sees(region(page, "Changes"), /^\+ +revisionHistoryLimit: 7/);
    assert.equal(get("deployment/stuck", ".spec.revisionHistoryLimit"), "10");
    kubectl("-n market scale deployment stuck --replicas 3");
    await page.getByRole("link", { name: "Summary" }).click();
    await page.getByRole("link", { name: "YAML" }).click();
    await press(page, "Apply");
    await until("it is stored", () => get("deployment/stuck", ".spec.revisionHistoryLimit") === "7");
    assert.equal(get("deployment/stuck", ".spec.replicas"), "3");
  },
  "several objects are created from a file, after a dry run": async (page) => {
    const result = (name: RegExp) => region(page, "Results").getByRole("row", { name }).waitFor();
    const manifests = (field: string) =>
      [
        "{apiVersion: v1, kind: Namespace, metadata: {name: stall}}",
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: prices, namespace: stall}}",
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: old-1}}",
        `{apiVersion: v1, kind: ConfigMap, metadata: {name: old-2}, ${field}: {}}`,
      ].join("\n---\n");
    await page.getByRole("link", { name: "Create", exact: true }).click();
    await page.locator("[type=file]").setInputFiles(file("a.yaml", Buffer.from(manifests("dada"))));
    await sees(editor(page), "old-2");
    await press(page, "Dry run");
    for (const it of [/prices stall Not checked/, /old-1 market Valid/, /old-2.* Refused .*unknown field "dada"/])
      await result(it);
    assert.equal(kubectl("get namespace stall --ignore-not-found"), "");
    await page.locator("main [aria-disabled=true]").first().waitFor({ state: "detached" });
    await press(page, "Create");
    await result(/old-1 market Created/);
    await result(/old-2.* Refused/);
    await open(page, "#/configmaps?ns=default");
    await page.getByRole("heading", { name: /^ConfigMaps/ }).waitFor();
    await page.getByRole("link", { name: "Create", exact: true }).click();
    await result(/old-2.* Refused/);
    await paste(page, manifests("data"));
    await press(page, "Create");
    await result(/old-2 market Created/);
    await result(/old-1 market Created/);
    assert.equal(kubectl("-n stall get configmap prices -o name"), "configmap/prices");
  },
  "a changed manifest is applied": async (page) => {
    await paste(page, "{apiVersion: v1, kind: ConfigMap, metadata: {name: old-1}, data: {a: b}}");
    await press(page, "Create");
    await sees(region(page, "Results"), "already exists. To change it");
    await page.getByLabel("Update existing objects").check();
    await press(page, "Apply");
    await sees(region(page, "Results"), "Updated");
    assert.deepEqual(data("configmap/old-1"), { a: "b" });
  },
  "a hidden value is kept when a manifest is applied": async (page) => {
    const manifest = (name: string) =>
      `{apiVersion: v1, kind: ConfigMap, metadata: {name: ${name}}, data: {a: (hidden), c: d}}`;
    await paste(page, `${manifest("old-1")}\n---\n${manifest("copy")}`);
    await press(page, "Apply");
    await region(page, "Results")
      .getByRole("row", { name: /copy.* Refused .*placeholder/ })
      .waitFor();
    assert.deepEqual(data("configmap/old-1"), { a: "b", c: "d" });
    // An unsaved text would make the browser ask before it leaves the page.
    await paste(page, " ");
  },
  "several rows are deleted at once": async (page) => {
    await open(page, "#/configmaps?ns=market");
    // A row that the filter hides is not acted on.
    await page.getByLabel("Select settings").check();
    await page.getByRole("searchbox").fill("old-");
    for (const name of ["old-1", "old-2"]) await page.getByLabel(`Select ${name}`).check();
    await confirm(page, "Delete", () => sees(page.getByRole("dialog"), "Delete 2 ConfigMaps"));
    assert.equal(get("configmaps", ".items[*].metadata.name"), "kube-root-ca.crt settings");
  },
  "a CronJob runs now": async (page) => {
    await open(page, "#/cronjobs.batch/market/report");
    await confirm(page, "Run now");
    await page.getByRole("heading", { name: /^report-manual-/ }).waitFor();
    await region(page, "Details").getByRole("link", { name: "CronJob/report" }).waitFor();
    assert.match(get("jobs", ".items[0].metadata.annotations"), /instantiate":"manual/);
  },
  "scaling warns of an autoscaler": async (page) => {
    await open(page, "#/deployments.apps/default/busy");
    await press(page, "Scale");
    await sees(page.getByRole("dialog"), "The autoscaler busy keeps busy between 1 and 2 replicas");
    await press(page, "Cancel");
  },
};
