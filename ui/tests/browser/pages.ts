// Every page, as the administrator through `caravel ui`. LINK is the link that it gave to the browser; the objects are in objects.yaml.

import assert from "node:assert/strict";
import { browse, confirm, env, kubectl, MARKUP, open, press, region, run, sees, until } from "./browser";
import { reading } from "./describe";
import { writing } from "./edit";

const lab = (verb: string) => run(env("CARAVEL"), ["lab", verb, "--dir", env("LAB"), "server-1"]);
const web = (path: string) => kubectl(`get deployment web -o jsonpath={${path}}`);

await browse([new URL(env("LINK")).origin, env("SERVER")], {
  "the overview shows the quorum, nodes and findings": async (page) => {
    await page.goto(env("LINK"));
    await sees(region(page, "Servers"), "leader");
    await sees(region(page, "Doctor"), /snapshot/);
    await region(page, "Nodes")
      .getByRole("row", { name: /node-2 Ready .*B of / })
      .waitFor();
    assert.doesNotMatch(page.url(), /ticket|key/);
  },
  "another tab is signed in too": async (page) => {
    const other = await page.context().newPage();
    await other.goto(page.url());
    await sees(region(other, "Servers"), "leader");
    await other.close();
  },
  "a table is live, paged and draws only the rows in view": async (page) => {
    await page.keyboard.press("Control+k");
    await page.getByRole("combobox", { name: "Name or kind" }).fill("cm");
    await page.getByRole("option", { name: "ConfigMaps", selected: true }).waitFor();
    await page.keyboard.press("Enter");
    await page.getByRole("heading", { name: /^ConfigMaps/ }).waitFor();
    await page.getByLabel("Namespace").selectOption("many");
    await page.getByRole("heading", { name: "ConfigMaps 261", exact: true }).waitFor();
    assert.ok((await page.locator("tbody tr").count()) < 100);
    kubectl("-n many create configmap zz-new --from-literal=a=b");
    await page.getByRole("heading", { name: "ConfigMaps 262", exact: true }).waitFor();
    await page.getByRole("heading").click();
    for (const key of ["/", "ArrowDown", "End"]) await page.keyboard.press(key);
    await until("the last row has the focus", async () => (await page.locator(":focus").textContent()) === "zz-new");
    assert.match(await page.locator("tr:focus-within").innerText(), /zz-new\s+1\s/);
    kubectl("-n many delete configmap zz-new");
    await page.getByRole("heading", { name: "ConfigMaps 261", exact: true }).waitFor();
    await page.getByRole("searchbox").fill("c-259");
    await until("one row is left", async () => (await page.locator("tbody tr").count()) === 1);
  },
  ...reading,
  ...writing,
  "a pending pod says why, for each node": async (page) => {
    await open(page, "#/pods/default/greedy");
    await region(page, "Why is this pod pending?")
      .getByRole("row", { name: /node-2 Insufficient cpu/ })
      .waitFor();
  },
  "a workload is scaled, restarted and rolled back": async (page) => {
    await open(page, "#/deployments.apps/default/web");
    await confirm(page, "Scale", async () => {
      await until("the current number is shown", async () => (await page.getByLabel("Replicas").inputValue()) === "1");
      await page.keyboard.type("2");
      assert.equal(await page.getByLabel("Replicas").inputValue(), "2");
    });
    await sees(region(page, "Rollout"), "Complete: 2 of 2");
    await confirm(page, "Restart");
    assert.match(web(".spec.template.metadata.annotations"), /restartedAt/);
    await confirm(page, "Roll back", () => sees(region(page, "Changes"), /^-.*restartedAt/));
    assert.equal(web(".spec.template.metadata.annotations"), "");
    await region(page, "Rollout")
      .getByRole("row", { name: /^3 .*current/ })
      .waitFor();
    await sees(region(page, "Rollout"), "Complete: 2 of 2");
    await region(page, "Pods").getByText("2 pods").waitFor();
    await sees(region(page, "Events"), /^Pod\/web-/);
  },
  "the logs of all pods are one stream, with search": async (page) => {
    await page.getByRole("navigation", { name: "Views" }).getByRole("link", { name: "Logs" }).click();
    await page.getByRole("searchbox").fill("ONERROR");
    await sees(page, "2 lines of 2 containers");
    const lines = (await page.getByRole("log").innerText()).split("\n");
    assert.equal(new Set(lines.map((it) => /web-\S+/.exec(it)?.[0])).size, 2);
    assert.ok(
      lines.every((it) => it.endsWith(` red ${MARKUP}`)),
      lines.join("\n"),
    );
  },
  "a terminal runs a shell": async (page) => {
    await open(page, "#/pods/default/page/terminal");
    await sees(page.locator(".xterm-rows"), /[#$]/);
    await page.keyboard.type("six=6\n");
    for (const name of ["Logs", "YAML", "Terminal"]) {
      await page.getByRole("navigation", { name: "Views" }).getByRole("link", { name }).click();
      await page.locator(".tabs [aria-current]", { hasText: name }).waitFor();
    }
    await page.locator(".xterm textarea:focus").waitFor({ state: "attached" });
    await page.keyboard.type('printf "\\033[38;2;9;200;9m%s\\033[0m\\n" $((six * 7))-$(stty size | wc -w); exit 3\n');
    await sees(page.locator(".xterm-rows"), "42-2");
    await sees(page, /exit code.* 3/);
  },
  "an image without a shell gets a debug container, in a cluster that is named": async (page) => {
    kubectl("exec page -- rm /bin/sh");
    await press(page, "Reconnect");
    await sees(page, "has no shell");
    const { host } = new URL(env("SERVER"));
    await sees(page.getByTitle("Cluster"), host);
    assert.ok((await page.title()).includes(host));
    await confirm(page, "Debug", async () => {
      await sees(page.getByRole("dialog"), host);
      await page.keyboard.type("busybox:1.36");
      assert.equal(await page.getByRole("dialog").getByLabel("Image").inputValue(), "busybox:1.36");
    });
    await sees(page.locator(".xterm-rows"), /[#$]/);
    await page.keyboard.type("ps\n");
    await sees(page.locator(".xterm-rows"), "httpd");
  },
  "an autoscaler has graphs and reasons": async (page) => {
    await open(page, "#/deployments.apps/default/busy");
    const panel = region(page, "Autoscaling");
    await panel.getByRole("row", { name: /1 → 2 cpu resource utilization.* above target/ }).waitFor();
    await sees(panel.getByRole("figure", { name: "cpu" }), /^10%$/);
    await sees(region(page, "Usage").getByRole("figure", { name: "Memory" }), /iB$/);
    await page.getByLabel("Theme").selectOption("Dark");
    assert.equal(await page.locator("html").getAttribute("data-theme"), "dark");
  },
  "a node has graphs and is drained and uncordoned": async (page) => {
    await open(page, "#/nodes/-/node-2");
    await sees(region(page, "Usage").getByRole("figure", { name: "Memory" }), /iB$/);
    await sees(region(page, "If this node dies"), "No controller replaces it.");
    await press(page, "Drain");
    const dialog = page.getByRole("dialog");
    await press(dialog, "Drain");
    await sees(dialog, "No controller will replace: default/loose");
    await dialog.getByLabel("no controller").check();
    await press(dialog, "Drain");
    await sees(dialog, /default\/loose: Cannot evict pod as it would violate/);
    kubectl("delete poddisruptionbudget loose");
    await dialog.waitFor({ state: "detached" });
    assert.equal(kubectl("get pods -A --field-selector spec.nodeName=node-2 -o name"), "");
    await sees(region(page, "Details"), "SchedulingDisabled");
    await confirm(page, "Uncordon");
    assert.equal(kubectl("get node node-2 -o jsonpath={.spec.unschedulable}"), "");
  },
  "it reconnects when its server dies": async (page) => {
    await open(page, "#/configmaps?ns=default");
    await page.getByRole("link", { name: "kube-root-ca.crt" }).waitFor();
    lab("kill");
    await sees(page, "Reconnecting.");
    lab("start");
    await page.getByText("Reconnecting.").waitFor({ state: "detached" });
    kubectl("create configmap afterwards");
    await page.getByRole("link", { name: "afterwards" }).click();
    await confirm(page, "Delete");
    assert.equal(kubectl("get configmap afterwards --ignore-not-found"), "");
  },
});
