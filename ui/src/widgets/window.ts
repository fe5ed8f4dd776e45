// Which rows of a long list are in view. Only those are put into the page.

import type { RefObject } from "preact";
import { useLayoutEffect, useState } from "preact/hooks";

const OVERSCAN = 12;

export function useWindow(scroller: RefObject<HTMLElement | null>, rows: number, rowHeight: number): [number, number] {
  const [top, setTop] = useState(0);
  useLayoutEffect(() => {
    const element = scroller.current;
    const onScroll = () => setTop(Math.floor((element?.scrollTop ?? 0) / rowHeight));
    element?.addEventListener("scroll", onScroll, { passive: true });
    return () => element?.removeEventListener("scroll", onScroll);
  }, [scroller, rowHeight]);
  const size = Math.ceil(Math.max(innerHeight, screen.height) / rowHeight) + 2 * OVERSCAN;
  const first = Math.max(0, Math.min(top - OVERSCAN, rows - size));
  return [first, Math.min(rows, first + size)];
}
