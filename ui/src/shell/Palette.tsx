// Jumps to an object by its name, or to a kind by its name or short name.

import { useState } from "preact/hooks";
import { useNames } from "../api/names";
import { type Catalog, titleOf } from "../api/resources";
import { printable } from "../format";
import { listLink, objectLink } from "../state/route";
import { Dialog } from "../widgets/Dialog";
import { COMMON, isBuiltIn, useScope } from "./kinds";
import { matchingKinds, matchingNames, namedKinds, wordsOf } from "./matches";

const SHOWN = 12;
const SHOWN_KINDS = 4;
const MAX_CUSTOM_KINDS = 30;

interface Props {
  catalog: Catalog;
  namespace: string;
  home: string;
  onClose: () => void;
}

export function Palette({ catalog, namespace, home, onClose }: Props) {
  const [text, setText] = useState("");
  const [index, setIndex] = useState(0);
  const [hasTyped, setTyped] = useState(false);
  const scopeOf = useScope(home);
  const words = wordsOf(text);
  const listable = [...catalog.values()].filter((it) => scopeOf(it) !== undefined);
  const usual = [
    ...listable.filter((it) => COMMON.has(it.id) && it.id !== "events"),
    ...listable.filter((it) => !COMMON.has(it.id) && !isBuiltIn(it.group)).slice(0, MAX_CUSTOM_KINDS),
  ];
  const named = namedKinds(listable, words).filter((it) => !usual.includes(it) && it.group !== "metrics.k8s.io");
  const scoped = (kinds: typeof usual) => kinds.map((resource) => ({ resource, namespace: scopeOf(resource) ?? "" }));
  const found = [useNames(hasTyped ? scoped(usual) : []), useNames(scoped(named))];
  const objects = matchingNames(
    found.flatMap((it) => it.names),
    words,
  );
  const kinds = matchingKinds(words.length > 0 ? listable : usual, text, objects.length === 0).slice(
    0,
    objects.length > 0 ? SHOWN_KINDS : SHOWN,
  );
  const options = [
    ...kinds.map((it) => ({
      title: titleOf(it),
      note: it.group,
      href: listLink(it.id, it.namespaced ? namespace || scopeOf(it) : ""),
    })),
    ...objects.slice(0, SHOWN - kinds.length).map(({ resource, ...metadata }) => ({
      title: printable(metadata.name),
      note: `${resource.kind}${metadata.namespace && ` in ${metadata.namespace}`}`,
      href: objectLink(resource.id, { metadata }),
    })),
  ];
  const go = (href: string | undefined) => {
    if (!href) return;
    onClose();
    location.hash = href;
  };
  const onKeyDown = (event: KeyboardEvent) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) setIndex(Math.max(0, Math.min(options.length - 1, index + step)));
    else if (event.key === "Enter") go(options[index]?.href);
    else return;
    event.preventDefault();
  };
  const left = kinds.length + objects.length - options.length;
  const state = [
    found.some((it) => it.loading) ? hasTyped && "Searching…" : options.length === 0 && "Nothing has this name.",
    left > 0 && `${left.toLocaleString("en")} more.`,
    found.some((it) => it.isPartial) && "Some objects could not be searched.",
  ];
  return (
    <Dialog title="Search" onClose={onClose} closesOnBackdrop>
      <input
        role="combobox"
        aria-label="Name or kind"
        aria-controls="matches"
        aria-expanded="true"
        aria-activedescendant={options[index] && `match-${index}`}
        placeholder="A name or a kind: web, pods, svc web…"
        autocapitalize="off"
        value={text}
        onInput={(event) => {
          setText(event.currentTarget.value);
          setIndex(0);
          setTyped(true);
        }}
        onKeyDown={onKeyDown}
      />
      <ul id="matches" class="palette" role="listbox" aria-label="Matches">
        {options.map(({ title, note, href }, at) => (
          <li key={href} id={`match-${at}`} role="option" aria-selected={at === index} onClick={() => go(href)}>
            {title} <span class="muted">{note}</span>
          </li>
        ))}
      </ul>
      <p class="muted" role="status">
        {state.filter(Boolean).join(" ") || "Add a kind or a namespace to narrow the search."}
      </p>
    </Dialog>
  );
}
