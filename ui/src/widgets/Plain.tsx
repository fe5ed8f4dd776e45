// A short table whose text may wrap. Long ones are `Table`.

import type { ComponentChildren } from "preact";

interface Props {
  columns: string[];
  /** On a phone, a row's cells stack, each after its `data-label`. */
  stacks?: boolean;
  children: ComponentChildren;
}

export function Plain({ columns, stacks, children }: Props) {
  return (
    <div class={stacks ? "plain stacks" : "plain"} tabIndex={0}>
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
