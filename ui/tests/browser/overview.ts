// The overview and the picture of a request, as the administrator and as the colleague of docs/operate/access.md.
// The objects are in overview.yaml. Each verdict on a NetworkPolicy is compared with a real request.

import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import type { Page } from "playwright-core";
import { browse, env, kubectl, MARKUP, open, press, region, run, sees, until } from "./browser";

const dir = mkdtempSync(`${tmpdir()}/overview-`);
const relays: ReturnType<typeof spawn>[] = [];
process.on("exit", () => {
  for (const relay of relays) relay.kill();
  rmSync(dir, { recursive: true });
});

/** The link of a new `caravel ui`. */
async function relay(kubeconfig: string): Promise<URL> {
  const child = spawn(env("CARAVEL"), ["ui", "--no-browser", "--kubeconfig", kubeconfig], {
    stdio: ["ignore", "pipe", "ignore"],
  });
  relays.push(child);
  const [printed] = (await once(child.stdout, "data")) as [Buffer];
  return new URL(/http:\S+/.exec(printed.toString())?.[0] ?? "");
}

writeFileSync(
  `${dir}/colleague.yaml`,
  run(env("CARAVEL"), ["kubeconfig", "--kubeconfig", env("KUBECONFIG"), "--user", "colleague", "--group", "dev"]),
);
const [admin, colleague] = [await relay(env("KUBECONFIG")), await relay(`${dir}/colleague.yaml`)];

// Of a self-signed certificate, only `openssl ca` can set the dates.
writeFileSync(`${dir}/index`, "");
writeFileSync(
  `${dir}/ca.cnf`,
  `[ca]\ndefault_ca=it\n[it]\ndatabase=${dir}/index\nserial=${dir}/serial\nnew_certs_dir=${dir}\ndefault_md=sha256\npolicy=any\n[any]\nCN=optional\n`,
);
const openssl = (args: string) => assert.equal(spawnSync("openssl", args.split(" "), { cwd: dir }).status, 0, args);
for (const [name, days] of Object.entries({ expiring: 3, fresh: 60 })) {
  const date = (offset: number) => new Date(Date.now() + offset * 86_400_000).toISOString().replace(/[-:T]|\.\d+/g, "");
  openssl(`req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=${name} -keyout key -out csr`);
  openssl(
    `ca -batch -config ca.cnf -rand_serial -selfsign -keyfile key -in csr -notext -out crt -startdate ${date(days - 90)} -enddate ${date(days)}`,
  );
  kubectl(`-n shop create secret tls ${name} --cert ${dir}/crt --key ${dir}/key`);
}
kubectl(
  "-n shop create secret generic garbage --type kubernetes.io/tls --from-literal tls.crt=x --from-literal tls.key=x",
);

const row = (page: Page, about: string) =>
  region(page, "Needs attention").getByRole("listitem").filter({ hasText: about });
const lane = (page: Page, backend: string) => page.getByRole("group", { name: `Service ${backend}`, exact: true });
const address = (node: string) => kubectl(`get node ${node} -o jsonpath={.status.addresses[0].address}`);
const [ownNode, otherNode] = [address("node-1"), address("node-2")];

/** The status of a request through that node's proxy; `000` if none arrives in time. */
const get = (node: string, path = "/") =>
  spawnSync(
    "curl",
    [
      "-s",
      "--noproxy",
      "*",
      "-m",
      "2",
      "-o",
      "/dev/null",
      "-w",
      "%{http_code}",
      "-H",
      "Host: shop.test",
      `http://${node}${path}`,
    ],
    { encoding: "utf8" },
  ).stdout;

function policy(name: string, ingress: object[]) {
  const spec = { podSelector: { matchLabels: { app: "store" } }, ingress };
  kubectl(
    "-n shop apply -f -",
    JSON.stringify({ apiVersion: "networking.k8s.io/v1", kind: "NetworkPolicy", metadata: { name }, spec }),
  );
}

async function fitsAPhone(page: Page) {
  await page.setViewportSize({ width: 390, height: 860 });
  await until("nothing scrolls sideways", () =>
    page.locator("main").evaluate((it) => it.scrollWidth <= it.clientWidth),
  );
}

await browse([admin.origin, colleague.origin], {
  "the overview starts with what is broken, and why": async (page) => {
    await page.goto(admin.href);
    const more = page.getByRole("button", { name: /^Show \d+ more/ });
    await page.addLocatorHandler(more, () => more.click());
    await sees(row(page, "Deployment crash in shop"), `exited with code 3: ${MARKUP}`);
    await sees(row(page, "Deployment crash in shop"), "0 of 2 ready, 2 pods affected");
    await sees(row(page, "Pod no-image"), "absent:1");
    await sees(row(page, "Pod too-big"), "Insufficient cpu");
    await sees(row(page, "Job migrate"), "exited with code 7");
    await sees(row(page, "Deployment refused"), 'serviceaccount "absent" not found');
    await sees(row(page, "PersistentVolumeClaim data"), '"absent" not found');
    await sees(row(page, "Ingress shop"), "3 of 4 backends");
    await sees(row(page, "Secret expiring"), /expires in 2d/);
    assert.doesNotMatch(await region(page, "Needs attention").innerText(), /unused|fresh|garbage|Pod store|Pod crash-/);
    assert.equal(await page.locator("main img").count(), 0);
  },
  "a row leads to its fix, and the pending pods are those counted": async (page) => {
    await row(page, "Pod too-big").getByRole("link", { name: "See why" }).click();
    await region(page, "Why is this pod pending?").waitFor();
    await open(page, "#/?ns=shop");
    const tile = page.locator(".tile", { hasText: "Pending pods" });
    await sees(tile, /^2$/);
    await tile.getByRole("link").click();
    for (const name of ["no-image", "too-big"])
      await region(page, "Pending pods").getByRole("link", { name }).waitFor();
  },
  "a colleague gets an overview of their namespace, and nothing is forbidden": async (page) => {
    const refused: string[] = [];
    page.on("response", (it) => it.status() === 403 && !it.url().includes("/namespaces?") && refused.push(it.url()));
    await page.goto(colleague.href);
    await sees(page, "Enter a namespace in which you have rights");
    await page.getByRole("textbox", { name: "Namespace" }).fill("shop");
    await page.keyboard.press("Enter");
    await row(page, "Secret expiring").waitFor();
    await open(page, "#/");
    await page.waitForURL(/ns=shop/);
    await row(page, "Job migrate").getByRole("link", { name: "Read the logs" }).waitFor();
    assert.deepEqual([refused, await page.getByRole("alert").count()], [[], 0]);
  },
  "the overview fits a phone": fitsAPhone,
  "a request is followed to the hop that breaks it, with rates and errors": async (page) => {
    await page.setViewportSize({ width: 1360, height: 860 });
    await row(page, "Ingress shop").getByRole("link", { name: "Follow the request" }).click();
    await sees(lane(page, "absent:80"), "Service absent does not exist.");
    await sees(lane(page, "absent:80"), MARKUP);
    await sees(lane(page, "store:81"), "has no port 81. It has 80.");
    await sees(lane(page, "crash:80"), "No pod of Service crash is ready.");
    await sees(lane(page, "store:80"), "Node node-1");
    await until("the rates show", async () => {
      get(otherNode);
      get(otherNode, "/cart");
      const shown = [lane(page, "store:80").getByText(/\d req\/s/), lane(page, "crash:80").getByText("100% 5xx")];
      return (await Promise.all(shown.map((it) => it.isVisible()))).every(Boolean);
    });
  },
  "the policy that blocks the proxy is named": async (page) => {
    await until("another node's proxy gets through", () => get(otherNode) === "200");
    policy("only-crash", [{ from: [{ podSelector: { matchLabels: { app: "crash" } } }] }]);
    await open(page, "#/follow?ns=shop&q=http://shop.test/index.html");
    await sees(lane(page, "store:80"), "Blocked by NetworkPolicy");
    await lane(page, "store:80").getByRole("link", { name: "only-crash" }).waitFor();
    assert.equal(await page.getByRole("group", { name: /^Service / }).count(), 1);
    await until("another node's proxy is blocked", () => get(otherNode) !== "200");
    await until("so is that of the pod's own node", () => get(ownNode) !== "200");
  },
  "the picture fits a phone": fitsAPhone,
  "a policy allows the proxy, but not every pod": async (page) => {
    await page.setViewportSize({ width: 1360, height: 860 });
    const namespaceSelector = { matchLabels: { "kubernetes.io/metadata.name": "kube-system" } };
    const podSelector = { matchLabels: { "app.kubernetes.io/name": "caravel-ingress" } };
    policy("proxy", [{ from: [{ namespaceSelector, podSelector }], ports: [{ port: "http" }] }]);
    await open(page, "#/services/shop/store");
    await sees(lane(page, "store:80"), "Allowed by NetworkPolicy");
    await until("the proxy gets through", () => get(otherNode) === "200");
    await page.getByLabel("Client pod").fill("no-image");
    await press(page, "Check from this pod");
    await sees(lane(page, "store:80"), "No ingress rule allows this connection.");
  },
  "a report needs the right to list the whole collection": async () => {
    kubectl("-n shop create role one --verb list --resource secrets --resource-name fresh");
    kubectl("-n shop create rolebinding one --role one --user one");
    const path = "/api/v1/namespaces/shop/secrets?report=certificates";
    const asOne = (query: string) =>
      spawnSync("kubectl", ["--as", "one", "get", "--raw", path + query], { encoding: "utf8" });
    await until("the role applies", () => asOne("&fieldSelector=metadata.name=fresh").status === 0);
    assert.doesNotMatch(asOne("&fieldSelector=metadata.name=fresh").stdout, /expiring/);
    assert.match(asOne("").stderr, /Forbidden/);
    assert.match(kubectl(`get --raw ${path}`), /^{"certificates":\[({("\w+":("[a-z]+"|\d+),?){4}},?){2}]}$/);
  },
});
kubectl("delete namespace shop --wait=false");
process.exit();
