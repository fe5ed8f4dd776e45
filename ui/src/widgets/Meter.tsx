// How much of a capacity is used.

import { amount, type Unit } from "../format";

export function Meter({ used, total, unit }: { used: number; total: number; unit: Unit }) {
  const share = used / total;
  if (!Number.isFinite(share)) return <span class="muted">–</span>;
  return (
    <span class="meter">
      <span class="track" aria-hidden="true">
        <span
          class={share > 0.9 ? "bad" : share > 0.75 ? "warn" : ""}
          style={{ width: `${Math.min(100, 100 * share)}%` }}
        />
      </span>
      {amount(used, unit)} of {amount(total, unit)}
    </span>
  );
}
