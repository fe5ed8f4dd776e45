// Signing in at the API's own port, SERVER: with a token, and at the OIDC provider ISSUER.

import assert from "node:assert/strict";
import type { Page } from "playwright-core";
import { browse, env, kubectl, open, press, region, sees, type Steps, until } from "./browser";

const SERVER = env("SERVER");
const VIEWER = "system:serviceaccount:default:viewer";
const stored = (page: Page) => page.evaluate(() => sessionStorage.getItem("caravel.credentials"));

async function signIn(page: Page, token: string) {
  await page.getByLabel("Bearer token").fill(token);
  await press(page, "Sign in with the token");
}

/** Returns the `prompt` that the provider is sent. */
async function signInAtProvider(page: Page) {
  const sent = page.waitForRequest((it) => it.url().startsWith(`${env("ISSUER")}/authorize`));
  await page.getByRole("button", { name: `Sign in with ${new URL(env("ISSUER")).host}` }).click();
  await sees(page, "jane@example.com");
  return new URL((await sent).url()).searchParams.get("prompt");
}

// This step waits for a token to age, so the main path of `make test` leaves it out.
const refreshing: Steps = {
  "the ID token is refreshed before it expires": async (page) => {
    const first = await stored(page);
    await until("there is a new token", async () => (await stored(page)) !== first);
    kubectl("label pod greedy seen=yes");
    await page.getByRole("link", { name: "greedy" }).click();
    await sees(page, "seen=yes");
  },
};

await browse([SERVER, env("ISSUER")], {
  "a wrong token is refused": async (page) => {
    await page.goto(`${SERVER}/ui`);
    await signIn(page, "wrong");
    await sees(page.getByRole("alert"), "The server refused the token");
  },
  "a user has only their own rights": async (page) => {
    await signIn(page, kubectl("create token viewer"));
    await sees(page, VIEWER);
    await sees(region(page, "Needs attention").getByRole("listitem").filter({ hasText: "greedy" }), "Insufficient cpu");
    await sees(
      page,
      "Not checked, since you may not list them: nodes, rolebindings.rbac.authorization.k8s.io, secrets.",
    );
    assert.equal(await page.getByRole("alert").count(), 0);
    await open(page, "#/pods/default/greedy");
    await sees(region(page, "Why is this pod pending?"), "need the right to list nodes");
    await open(page, "#/pods/default/page/terminal");
    await page.getByRole("navigation", { name: "Views" }).getByRole("link", { name: "Logs" }).click();
    await sees(page.getByRole("log"), "serving");
    assert.equal(await page.getByRole("link", { name: "Terminal" }).count(), 0);
  },
  "a pod's page cannot read the credentials": async (page) => {
    assert.match((await stored(page)) ?? "", /token/);
    await page.goto(`${SERVER}/api/v1/namespaces/default/pods/page:8080/proxy/`);
    await sees(page, "origin null, storage SecurityError");
    await page.goto(`${SERVER}/ui/`);
    await sees(page, VIEWER);
  },
  "the token goes to the UI's tabs, and to no other page of its origin": async (page) => {
    const [stranger, tab] = [await page.context().newPage(), await page.context().newPage()];
    await stranger.route("**/stranger", (it) => it.fulfill({ contentType: "text/html", body: "<body>" }));
    await stranger.goto(`${SERVER}/stranger`);
    await stranger.evaluate(() => {
      for (const name of ["caravel.credentials", `caravel-sign-in-${location.port}`]) {
        const channel = new BroadcastChannel(name);
        channel.onmessage = ({ data }) => document.body.append(JSON.stringify(data ?? ""));
        channel.postMessage("request");
      }
    });
    await tab.goto(`${SERVER}/ui/`);
    await sees(tab, VIEWER);
    assert.equal(await stranger.evaluate(() => document.cookie + document.body.textContent), "");
    for (const it of [stranger, tab]) await it.close();
  },
  "a tab that was at another address does not undo a sign-out": async (page) => {
    const away = await page.context().newPage();
    await away.goto(`${SERVER}/ui/`);
    await sees(away, VIEWER);
    await away.goto(`${SERVER}/ui/licenses.txt`);
    await press(page, "Sign out");
    await away.goBack();
    await page.reload();
    for (const it of [away, page]) {
      await sees(it, "Sign in to Caravel");
      assert.equal(await stored(it), "null");
    }
    await away.close();
  },
  "a provider that is down is named": async (page) => {
    await sees(page, "cannot reach the provider https://127.0.0.1:9");
  },
  "only the sign-in after a sign-out authenticates again": async (page) => {
    assert.equal(await signInAtProvider(page), "login consent");
    await page.evaluate(() => sessionStorage.clear());
    await page.reload();
  },
  "OIDC signs in and returns to the page": async (page) => {
    await open(page, "#/pods?ns=default");
    assert.equal(await signInAtProvider(page), "consent");
    await page.getByRole("link", { name: "greedy" }).waitFor();
    assert.equal(page.url(), `${SERVER}/ui/#/pods?ns=default`);
  },
  ...(process.env.MAIN_PATH_ONLY ? {} : refreshing),
});
