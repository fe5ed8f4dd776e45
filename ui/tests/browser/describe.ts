// Reading: an object's page, its links, the search, tables and the phone's layout. The objects are in market.yaml.

import assert from "node:assert/strict";
import type { Page } from "playwright-core";
import { env, kubectl, MARKUP, open, press, region, sees, type Steps, until } from "./browser";

const row = (where: Pick<Page, "getByRole">, name: RegExp) => where.getByRole("row", { name }).first();
const title = (page: Page, name: string) => page.getByRole("heading", { level: 1, name, exact: true }).waitFor();

async function follow(page: Page, from: string, name: string) {
  await region(page, from).getByRole("link", { name, exact: true }).first().click();
}

async function isText(page: Page) {
  await sees(page.locator("main"), MARKUP);
  assert.equal(await page.locator("main img").count(), 0);
  const text = (await page.locator("main").textContent()) ?? "";
  assert.ok(!text.includes("\x1b") && !text.includes("\u202e"));
}

const overflow = (page: Page, selector: string) =>
  page.locator(selector).evaluateAll((all) => Math.max(...all.map((it) => it.scrollWidth - it.clientWidth)));

export const reading: Steps = {
  "an object is found by its name": async (page) => {
    await page.keyboard.press("Control+k");
    await page.getByRole("combobox", { name: "Name or kind" }).fill("til");
    await page.getByRole("option", { name: "till Ingress in market" }).waitFor();
    await page.getByRole("combobox", { name: "Name or kind" }).fill("pod til");
    await page.getByRole("option", { name: "till Pod in market", selected: true }).waitFor();
    await page.keyboard.press("Enter");
    await title(page, "till");
  },
  "a pod shows its environment, probes, volumes and tolerations": async (page) => {
    const container = region(page, "Container main");
    for (const text of [
      "PASSWORD from key password of Secret database",
      "TCP :http",
      "cpu 15m",
      "/etc/market from settings (read-only)",
    ])
      await sees(container, text);
    await sees(region(page, "Scheduling and settings"), "dedicated=market:NoSchedule");
    await region(page, "Details").getByText("Annotations").click();
    await sees(region(page, "Details"), MARKUP);
    await isText(page);
  },
  "a claim links to its pod and its volume": async (page) => {
    await follow(page, "Volumes", "orders");
    await row(region(page, "Used by Pods"), /^till/).waitFor();
    await follow(page, "Claim", "orders");
    await sees(region(page, "Volume"), "/tmp/orders");
    await follow(page, "Volume", "market/orders");
    await region(page, "Claim").waitFor();
  },
  "an Ingress leads to its Service and the endpoints": async (page) => {
    await open(page, "#/ingresses.networking.k8s.io/market/till");
    await row(region(page, "Rules"), /till.example.com \/pay Prefix till:80/).waitFor();
    await follow(page, "Rules", "till:80");
    await row(region(page, "Endpoints"), /\d Ready Pod\/till 8080\/TCP node-1/).waitFor();
    await row(region(page, "Used by Ingresses"), /^till/).waitFor();
  },
  "a NetworkPolicy is put into words": async (page) => {
    await open(page, "#/networkpolicies.networking.k8s.io/market/till");
    await row(
      region(page, "Allowed ingress"),
      /all pods in namespaces with team=sales 10.0.0.0\/8 8080\/TCP/,
    ).waitFor();
    await sees(region(page, "Allowed egress"), "does not restrict egress");
    await row(region(page, "Pods"), /^till/).waitFor();
  },
  "a service account leads to its bindings and their rules": async (page) => {
    await open(page, "#/serviceaccounts/market/clerk");
    await follow(page, "Used by RoleBindings", "clerk");
    await isText(page);
    await follow(page, "Role", "Role/clerk");
    await row(region(page, "Rules"), /core configmaps, pods – get, list, watch/).waitFor();
    await isText(page);
  },
  "a node shows what is requested, and a namespace its quota": async (page) => {
    await open(page, "#/nodes/-/node-1");
    await row(region(page, "Allocated resources"), /^cpu [1-9]\d*m of \d/).waitFor();
    await sees(region(page, "System"), "Kubelet version");
    await open(page, "#/namespaces/-/market");
    await row(region(page, "Quota"), /services.loadbalancers 0 2/).waitFor();
  },
  "a custom resource shows all its fields": async (page) => {
    await open(page, "#/sails.example.com");
    await page.getByRole("columnheader", { name: "Cloth" }).waitFor();
    await page.getByRole("cell", { name: MARKUP }).waitFor();
    await page.getByRole("link", { name: "main", exact: true }).click();
    await sees(region(page, "Spec"), "Reef points");
    await isText(page);
    assert.equal(await region(page, "Spec").getByRole("link").count(), 0);
    await open(page, "#/clusterroles.rbac.authorization.k8s.io?q=onerror");
    await page.getByRole("link", { name: MARKUP }).click();
    await title(page, MARKUP);
    await sees(region(page, "Events"), "No recent events.");
    await isText(page);
  },
  "an event is not cut, and links to its object": async (page) => {
    await open(page, "#/events?ns=market");
    await sees(page, "its very last word.");
    assert.equal(await overflow(page, "main td, main .table"), 0);
    await isText(page);
    await page.getByRole("link", { name: "service/till" }).click();
    await region(page, "Ports").waitFor();
  },
  "tables mark what is not ready, and show usage": async (page) => {
    await open(page, "#/deployments.apps?ns=market");
    await sees(row(page, /stuck/).locator(".badge.bad"), "0/1");
    await open(page, "#/pods?ns=market");
    await row(page, /till 1\/1 Running 0 \d+m [\d.]+ .?i?B/).waitFor();
  },
  "a phone has a menu, and shows a pod's status": async (page) => {
    await page.setViewportSize({ width: 390, height: 800 });
    await open(page, "#/pods/market/till");
    await region(page, "Volumes").waitFor();
    assert.equal(await overflow(page, "html, main, main .plain"), 0);
    await press(page, "Menu");
    await page.getByRole("navigation", { name: "Kinds" }).getByRole("link", { name: "Pods", exact: true }).click();
    await sees(row(page, /till/), "Running");
    await until("nothing scrolls sideways", async () => (await overflow(page, "html, main, main .table")) === 0);
    await page.setViewportSize({ width: 1360, height: 860 });
  },
  "a user is offered only what they may do": async (page) => {
    const admin = page.url();
    await page.goto(`${env("SERVER")}/ui/#/configmaps/market/settings`);
    await page.getByLabel("Bearer token").fill(kubectl("-n market create token clerk"));
    await press(page, "Sign in with the token");
    const side = page.getByRole("navigation", { name: "Kinds" });
    await follow(page, "Used by Pods", "till");
    await region(page, "Volumes").getByRole("link", { name: "settings" }).waitFor();
    await side.getByRole("link", { name: "ConfigMaps" }).waitFor();
    for (const name of ["Secrets", "Nodes", "Deployments", "Create", "Terminal", "database", "orders"])
      assert.equal(await page.getByRole("link", { name, exact: true }).count(), 0, name);
    assert.equal(await page.locator("main [role=alert], .actions button").count(), 0);
    await side.getByRole("link", { name: "ConfigMaps" }).click();
    await page.getByRole("link", { name: "settings" }).waitFor();
    assert.equal(await page.getByRole("checkbox", { name: "Select all" }).count(), 0);
    await page.getByRole("link", { name: "settings" }).click();
    await press(page, "Show values");
    assert.equal(await page.getByRole("button", { name: /^(Edit|Remove|Add key|Delete)$/ }).count(), 0);
    await page.goto(admin);
  },
};
