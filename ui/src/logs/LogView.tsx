// Log lines in a scrolling box that follows its end, and the controls to wrap and download them.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { clock, count } from "../format";
import { Store, useStore } from "../state/store";
import { isNarrow } from "../widgets/narrow";
import { useWindow } from "../widgets/window";
import { asText, type LogLine, splitAt } from "./lines";

/** As in code.css. */
const LINE_HEIGHT = 20;
/** Wrapped lines differ in height, so they cannot be windowed. They are drawn this many at a time. */
const PAGE = 1000;

const wraps = new Store(isNarrow.value);

const colorOf = (source: string) => [...source].reduce((sum, it) => (sum * 31 + it.charCodeAt(0)) % 9973, 0) % 6;

function shortTime(time: string, today: string): string {
  const date = new Date(time);
  const day = date.toDateString() === today ? "" : date.toLocaleDateString([], { month: "short", day: "numeric" });
  return `${day} ${clock(date.getTime())}`.trimStart();
}

export function LogTools({ lines, name }: { lines: LogLine[]; name: string }) {
  const isWrapped = useStore(wraps);
  const download = () => {
    const href = URL.createObjectURL(new Blob([asText(lines)], { type: "application/octet-stream" }));
    Object.assign(document.createElement("a"), { href, download: `${name}.log` }).click();
    setTimeout(() => URL.revokeObjectURL(href), 60_000);
  };
  return (
    <>
      <label class="check">
        <input type="checkbox" checked={isWrapped} onChange={() => wraps.set(!isWrapped)} /> Wrap lines
      </label>
      {lines.length > 0 && <button onClick={download}>Download</button>}
    </>
  );
}

interface Props {
  lines: LogLine[];
  /** Text to mark. */
  wanted: string;
  hasSources: boolean;
  /** Whether to scroll to the end when the lines change. */
  follows: boolean;
  onScroll?: (isAtEnd: boolean) => void;
}

export function LogView({ lines, wanted, hasSources, follows, onScroll }: Props) {
  const isWrapped = useStore(wraps);
  const scroller = useRef<HTMLDivElement>(null);
  const [pages, setPages] = useState(1);
  const inView = useWindow(scroller, lines.length, LINE_HEIGHT);
  const [first, end] = isWrapped ? [Math.max(0, lines.length - pages * PAGE), lines.length] : inView;
  useLayoutEffect(() => {
    if (follows) scroller.current?.scrollTo({ top: scroller.current.scrollHeight });
  }, [lines, follows, isWrapped]);

  const today = new Date().toDateString();
  const sizes = { paddingTop: `${first * LINE_HEIGHT}px`, height: `${lines.length * LINE_HEIGHT}px` };
  return (
    <div
      class={isWrapped ? "code log wrapped" : "code log"}
      ref={scroller}
      onScroll={({ currentTarget: it }) =>
        onScroll?.(it.scrollHeight - it.scrollTop - it.clientHeight < 2 * LINE_HEIGHT)
      }
      tabIndex={0}
      role="log"
      aria-live="off"
      aria-label="Log"
    >
      {isWrapped && first > 0 && (
        <button onClick={() => setPages(pages + 1)}>Show {count(Math.min(first, PAGE), "earlier line")}</button>
      )}
      <div style={isWrapped ? undefined : sizes}>
        {lines.slice(first, end).map((line, index) => (
          <div key={first + index}>
            <span class="muted">{line.time && shortTime(line.time, today)} </span>
            {hasSources && (
              <span class={`series-${colorOf(line.source)}`} title={line.details}>
                {line.source}{" "}
              </span>
            )}
            {splitAt(line.text, wanted).map((piece, at) => (at % 2 ? <mark key={at}>{piece}</mark> : piece))}
          </div>
        ))}
      </div>
    </div>
  );
}
