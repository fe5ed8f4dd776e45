// The logs of a pod or of all pods of a workload in one stream, with search.

import type { Pod } from "kubernetes-types/core/v1";
import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { type Source, useLive } from "../api/live";
import { count } from "../format";
import { listLink, route } from "../state/route";
import { useStore } from "../state/store";
import { Problem } from "../widgets/Problem";
import type { LogLine } from "./lines";
import { LogTools, LogView } from "./LogView";
import { targetOf } from "./search";
import { MAX_STREAMS, runsOf, Streams } from "./streams";

export function Logs({ source }: { source: Source }) {
  const at = useStore(route);
  const pods = useLive<Pod>(source);
  const [container, setContainer] = useState("");
  const [previous, setPrevious] = useState(false);
  const [search, setSearch] = useState("");
  const [lines, setLines] = useState<LogLine[]>([]);
  const [error, setError] = useState<Error>();
  /** While the user reads further up, the view keeps these. */
  const [held, setHeld] = useState<LogLine[]>();
  const streams = useRef<Streams | undefined>(undefined);

  const all = useMemo(() => pods.rows.flatMap((it) => runsOf(it.object, previous)), [pods.rows, previous]);
  const runs = useMemo(() => all.filter((it) => !container || it.container === container), [all, container]);
  useEffect(() => {
    const made = (streams.current = new Streams(setLines, setError));
    return () => {
      made.stop();
      setLines([]);
      setHeld(undefined);
    };
  }, [container, previous]);
  useEffect(() => streams.current?.follow(runs), [runs]);

  const wanted = search.toLowerCase();
  const shown = useMemo(
    () => (held ?? lines).filter((it) => !wanted || it.text.toLowerCase().includes(wanted) || it.source === wanted),
    [held, lines, wanted],
  );

  const hasSources = !source.name || all.length > 1;
  return (
    <>
      <div class="toolbar">
        <input
          type="search"
          aria-label="Search the logs"
          placeholder="Search"
          value={search}
          onInput={(event) => setSearch(event.currentTarget.value)}
        />
        <select aria-label="Container" value={container} onChange={(event) => setContainer(event.currentTarget.value)}>
          {[...new Set(["", container, ...all.map((it) => it.container)])].map((it) => (
            <option key={it} value={it}>
              {it || "All containers"}
            </option>
          ))}
        </select>
        <label class="check">
          <input type="checkbox" checked={previous} onChange={() => setPrevious(!previous)} /> Before the last restart
        </label>
        <LogTools lines={shown} name={at.name} />
        <span class="muted">
          {count(shown.length, "line")} of {runs.length > MAX_STREAMS && `the first ${MAX_STREAMS} of `}
          {count(runs.length, "container")}
        </span>
        <a href={listLink("logs", at.namespace, targetOf(at.resource, at.name, source.labelSelector))}>
          Search older logs
        </a>
        {held && <button onClick={() => setHeld(undefined)}>Follow</button>}
      </div>
      <Problem error={error ?? pods.error} />
      <LogView
        lines={shown}
        wanted={wanted}
        hasSources={hasSources}
        follows={!held}
        onScroll={(isAtEnd) => setHeld(isAtEnd ? undefined : (held ?? lines))}
      />
    </>
  );
}
