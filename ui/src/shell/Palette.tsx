// Jumps to a kind by its name or short name.

import { useState } from "preact/hooks";
import { type Catalog, type Resource, titleOf } from "../api/resources";
import { listLink } from "../route";
import { Dialog } from "../widgets/Dialog";

const SHOWN = 10;

function rank(it: Resource, text: string): number {
  if (it.shortNames.includes(text) || it.id === text || it.kind.toLowerCase() === text) return 0;
  if (it.id.startsWith(text)) return 1;
  return it.id.includes(text) ? 2 : 3;
}

export function Palette({ catalog, namespace, onClose }: { catalog: Catalog; namespace: string; onClose: () => void }) {
  const [text, setText] = useState("");
  const [index, setIndex] = useState(0);
  const wanted = text.trim().toLowerCase();
  const matches = [...catalog.values()]
    .filter((it) => rank(it, wanted) < 3)
    .sort((a, b) => rank(a, wanted) - rank(b, wanted))
    .slice(0, SHOWN);
  const go = (it: Resource | undefined) => {
    if (!it) return;
    onClose();
    location.hash = listLink(it.id, it.namespaced ? namespace : "");
  };
  const onKeyDown = (event: KeyboardEvent) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) setIndex(Math.max(0, Math.min(matches.length - 1, index + step)));
    else if (event.key === "Enter") go(matches[index]);
    else return;
    event.preventDefault();
  };
  return (
    <Dialog title="Go to a kind" onClose={onClose}>
      <input
        role="combobox"
        aria-label="Kind"
        aria-controls="kinds"
        aria-expanded="true"
        aria-activedescendant={matches[index] && `kind-${index}`}
        placeholder="pods, deploy, hpa…"
        value={text}
        onInput={(event) => {
          setText(event.currentTarget.value);
          setIndex(0);
        }}
        onKeyDown={onKeyDown}
      />
      <ul id="kinds" class="palette" role="listbox" aria-label="Kinds">
        {matches.map((it, at) => (
          <li key={it.id} id={`kind-${at}`} role="option" aria-selected={at === index} onClick={() => go(it)}>
            {titleOf(it)} <span class="muted">{it.group}</span>
          </li>
        ))}
      </ul>
      <p class="muted">
        <kbd>/</kbd> filters a list or searches logs. <kbd>↑</kbd> <kbd>↓</kbd> move in a table.
      </p>
    </Dialog>
  );
}
