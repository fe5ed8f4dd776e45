// The logs of a pod or of all pods of a workload in one stream, with search.

import type { Pod } from "kubernetes-types/core/v1";
import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { type Source, useLive } from "../api/live";
import { clock, count } from "../format";
import { Problem } from "../widgets/Problem";
import { useWindow } from "../widgets/window";
import { type LogLine, splitAt } from "./lines";
import { MAX_STREAMS, runsOf, Streams } from "./streams";

/** As in code.css. */
const LINE_HEIGHT = 20;

const colorOf = (source: string) => [...source].reduce((sum, it) => (sum * 31 + it.charCodeAt(0)) % 9973, 0) % 6;

export function Logs({ source }: { source: Source }) {
  const pods = useLive<Pod>(source);
  const [container, setContainer] = useState("");
  const [previous, setPrevious] = useState(false);
  const [search, setSearch] = useState("");
  const [lines, setLines] = useState<LogLine[]>([]);
  const [error, setError] = useState<Error>();
  /** While the user reads further up, the view keeps these. */
  const [held, setHeld] = useState<LogLine[]>();
  const streams = useRef<Streams | undefined>(undefined);
  const scroller = useRef<HTMLDivElement>(null);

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
  const [first, end] = useWindow(scroller, shown.length, LINE_HEIGHT);
  useLayoutEffect(() => {
    if (!held) scroller.current?.scrollTo({ top: scroller.current.scrollHeight });
  }, [shown, held]);
  const onScroll = ({ currentTarget: it }: { currentTarget: HTMLElement }) =>
    setHeld(it.scrollHeight - it.scrollTop - it.clientHeight < 2 * LINE_HEIGHT ? undefined : (held ?? lines));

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
        <span class="muted">
          {count(shown.length, "line")} of {runs.length > MAX_STREAMS && `the first ${MAX_STREAMS} of `}
          {count(runs.length, "container")}
        </span>
        {held && <button onClick={() => setHeld(undefined)}>Follow</button>}
      </div>
      <Problem error={error ?? pods.error} />
      <div class="code log" ref={scroller} onScroll={onScroll} tabIndex={0} role="log" aria-live="off" aria-label="Log">
        <div style={{ paddingTop: `${first * LINE_HEIGHT}px`, height: `${shown.length * LINE_HEIGHT}px` }}>
          {shown.slice(first, end).map((line, index) => (
            <div key={first + index}>
              <span class="muted">{line.time && clock(Date.parse(line.time))} </span>
              {hasSources && <span class={`series-${colorOf(line.source)}`}>{line.source} </span>}
              {splitAt(line.text, wanted).map((piece, at) => (at % 2 ? <mark key={at}>{piece}</mark> : piece))}
            </div>
          ))}
        </div>
      </div>
    </>
  );
}
