// The lines of a diff.

import { printable } from "../format";

const LINE_CLASS: Record<string, string> = { "+": "added", "-": "removed", "@": "muted" };

export function Changes({ lines }: { lines: string[] }) {
  return (
    <pre class="code" tabIndex={0} role="region" aria-label="Changes">
      {lines.length === 0 && "Nothing would change."}
      {lines.map((line, index) => (
        <div key={index} class={LINE_CLASS[line.charAt(0)]}>
          {printable(line)}
        </div>
      ))}
    </pre>
  );
}
