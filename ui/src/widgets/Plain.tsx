// A short table whose text may wrap. Long ones are `Table`.

import type { ComponentChildren } from "preact";

export function Plain({ columns, children }: { columns: string[]; children: ComponentChildren }) {
  return (
    <div class="plain" tabIndex={0}>
      <table>
        <thead>
          <tr>
            {columns.map((it) => (
              <th key={it}>{it}</th>
            ))}
          </tr>
        </thead>
        <tbody>{children}</tbody>
      </table>
    </div>
  );
}
