// An age that keeps counting. All of them share one timer.

import { age } from "../format";
import { Store, useStore } from "../state/store";

const now = new Store(Date.now());
setInterval(() => now.set(Date.now()), 1000);

export function Age({ since }: { since?: string | number }) {
  return <span title={since ? new Date(since).toLocaleString() : undefined}>{age(since, useStore(now))}</span>;
}
