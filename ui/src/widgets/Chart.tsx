// A time series chart of the last hour.

import { useEffect, useRef } from "preact/hooks";
import uPlot from "uplot";
import { amount, clock, type Unit } from "../format";
import { useStore } from "../state/store";
import { isDark } from "../state/theme";

const HEIGHT = 170;
const COLORS = 6;
/** Seconds: the least that the time axis spans, and the longest pause that a line bridges. */
const MIN_SPAN = 300;
const MAX_GAP = 90;

export interface Line {
  label: string;
  /** Seconds since 1970, ascending, and the value then. */
  points: [number, number][];
  dashed?: boolean;
  stepped?: boolean;
}

function options(element: HTMLElement, lines: Omit<Line, "points">[], unit: Unit): uPlot.Options {
  const color = (name: string) => getComputedStyle(element).getPropertyValue(`--${name}`);
  const axis = { stroke: color("muted"), grid: { stroke: color("line"), width: 1 }, ticks: { show: false } };
  const powersOfTwo = Array.from({ length: 50 }, (_, power) => 2 ** power);
  const incrs =
    unit === "bytes"
      ? powersOfTwo
      : lines.some((it) => it.stepped)
        ? [1, 2, 5, 10, 20, 50, 100, 500, 1000, 5000]
        : undefined;
  return {
    width: element.clientWidth,
    height: HEIGHT,
    cursor: { drag: { x: false, y: false }, y: false },
    scales: {
      x: { range: (_, min, max) => [Math.max(max - 3600, Math.min(min, max - MIN_SPAN)), max] },
      y: { range: (_, _min, max) => [0, max > 0 ? max * 1.15 : unit === "cores" ? 0.01 : 1] },
    },
    axes: [
      {
        ...axis,
        size: 30,
        space: 70,
        incrs: [60, 120, 300, 600, 900, 1800],
        values: (_, ticks) => ticks.map((it) => clock(it * 1000).slice(0, -3)),
      },
      { ...axis, size: 68, ...(incrs && { incrs }), values: (_, ticks) => ticks.map((it) => amount(it, unit)) },
    ],
    series: [
      { label: "Time", value: (plot, at: number | null) => clock(1000 * (at ?? plot.data[0].at(-1) ?? 0)) },
      ...lines.map((line, index): uPlot.Series => ({
        label: line.label,
        stroke: color(`series-${index % COLORS}`),
        width: 2,
        dash: line.dashed ? [6, 5] : undefined,
        paths: line.stepped ? uPlot.paths.stepped?.({ align: 1 }) : undefined,
        points: { show: (plot) => plot.data[0].length < 3 },
        // Without a cursor, the legend shows the newest value.
        value: (plot, value: number | null, series) =>
          amount(value ?? Array.from(plot.data[series] ?? []).findLast((it) => it != null) ?? NaN, unit),
      })),
    ],
  };
}

function aligned(lines: Line[]): uPlot.AlignedData {
  return uPlot.join(
    lines.map(({ points }): uPlot.AlignedData => {
      const gapped = points.flatMap((point, at): [number, number | null][] =>
        point[0] - (points[at - 1]?.[0] ?? Infinity) > MAX_GAP ? [[point[0] - 1, null], point] : [point],
      );
      return [gapped.map((it) => it[0]), gapped.map((it) => it[1])];
    }),
  );
}

export function Chart({ title, unit, lines }: { title: string; unit: Unit; lines: Line[] }) {
  const [holder, plot] = [useRef<HTMLDivElement>(null), useRef<uPlot | undefined>(undefined)];
  const dark = useStore(isDark);
  const isEmpty = lines.every((it) => it.points.length === 0);
  const shape = JSON.stringify(lines.map((it) => ({ ...it, points: undefined })));
  useEffect(() => {
    const element = holder.current;
    if (!element || isEmpty) return;
    const made = (plot.current = new uPlot(options(element, JSON.parse(shape) as Line[], unit), [[]], element));
    const observer = new ResizeObserver(() => made.setSize({ width: element.clientWidth, height: HEIGHT }));
    observer.observe(element);
    return () => {
      observer.disconnect();
      made.destroy();
      plot.current = undefined;
    };
  }, [holder, plot, shape, unit, dark, isEmpty]);
  useEffect(() => plot.current?.setData(aligned(lines)));
  return (
    <figure class="chart">
      <figcaption>{title}</figcaption>
      {isEmpty && <p class="empty">No samples yet.</p>}
      <div ref={holder} />
    </figure>
  );
}
