// Times the table of all pods, for tests/bench/ui. LINK is from `caravel ui`, and there are PODS pods.

import { browse, env } from "./browser";

const ROUNDS = 5;
const link = new URL(env("LINK"));
const median = (times: number[]) => Math.round(times.sort((a, b) => a - b)[times.length >> 1] ?? NaN);

await browse([link.origin], {
  measured: async (page) => {
    await page.goto(link.href);
    await page.getByRole("heading", { name: "Overview" }).waitFor();
    const since = async (holds: string) =>
      Number(
        await (await page.waitForFunction((it) => document.querySelector(it) && performance.now(), holds)).jsonValue(),
      );
    const [first, all, filtered]: [number[], number[], number[]] = [[], [], []];
    for (let round = 0; round < ROUNDS; round++) {
      await page.goto("about:blank");
      await page.goto(`${link.origin}/ui/#/pods`, { waitUntil: "commit" });
      first.push(await since("tbody a"));
      all.push(await since(`[aria-busy=false] [aria-rowcount="${Number(env("PODS")) + 1}"]`));
      await page.getByRole("searchbox").focus();
      const start = await since("main");
      await page.keyboard.insertText("pod-1234.");
      filtered.push((await since('[aria-rowcount="2"]')) - start);
    }
    console.log(
      `UI, first rows, ms\t${median(first)}\nUI, all rows, ms\t${median(all)}\nUI, filter, ms\t${median(filtered)}`,
    );
  },
});
