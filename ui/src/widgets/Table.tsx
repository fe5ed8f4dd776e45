// A live table with the server's columns, for any number of rows: sortable, filtered, and navigable with the arrow keys.

import type { ComponentChildren } from "preact";
import { useMemo, useRef, useState } from "preact/hooks";
import { keyOf, type Live, type Row } from "../api/live";
import type { KubeObject } from "../api/resources";
import { cellText, toneOf } from "../format";
import { objectLink } from "../state/route";
import { useStore } from "../state/store";
import { Age } from "./Age";
import { Badge } from "./Badge";
import { essentials, type Extra, type Field, fieldsOf, select, type Sort, subjectOf } from "./fields";
import { isNarrow } from "./narrow";
import { ObjectLink } from "./ObjectLink";
import { Problem } from "./Problem";
import { useWindow } from "./window";

/** As in table.css and phone.css. */
const [ROW_HEIGHT, PHONE_ROW_HEIGHT] = [32, 56];
/** Events wrap their messages, so their rows have no fixed height, and come this many at a time. */
const WRAPPED_ROWS = 200;
/** In `ch`. */
const [CROWDED, MIN_NAME] = [112, 30];
const NO_EXTRAS: Extra[] = [];

interface Props {
  resource: string;
  live: Live;
  filter?: string;
  namespaces?: boolean;
  wide?: boolean;
  /** Columns that the server's table does not have. */
  extras?: Extra[];
  /** Makes rows selectable. It gets the selected objects that match the filter. */
  actions?: (objects: KubeObject[], clear: () => void) => ComponentChildren;
}

const uidOf = (row: Row) => row.object.metadata?.uid;

function Cell({ resource, field, row }: { resource: string; field: Field; row: Row }) {
  const text = cellText(field.value(row));
  const subject = field.role === "object" && subjectOf(row);
  if (subject) return <ObjectLink to={subject} text={text} />;
  if (field.role === "age") return <Age since={text} />;
  if (field.role === "status") return <Badge text={text} tone={field.tone?.(row) ?? toneOf(text)} />;
  if (field.role === "link") return <a href={objectLink(resource, row.object)}>{text}</a>;
  return text === "<none>" || text === "<unset>" ? <span class="muted">–</span> : <>{text}</>;
}

export function Table({
  resource,
  live,
  filter = "",
  namespaces = false,
  wide = false,
  extras = NO_EXTRAS,
  actions,
}: Props) {
  const [sort, setSort] = useState<Sort>();
  const [selection, setSelection] = useState(new Set<string | undefined>());
  const [limit, setLimit] = useState(WRAPPED_ROWS);
  const wraps = /^events($|\.events\.k8s\.io$)/.test(resource);
  const isPhone = useStore(isNarrow);
  const isCompact = isPhone && !wraps && !wide;
  const height = isPhone ? PHONE_ROW_HEIGHT : ROW_HEIGHT;
  const all = useMemo(() => fieldsOf(live, namespaces, wide, extras), [live, namespaces, wide, extras]);
  const fields = isCompact ? all.filter((it) => it.role === "link") : all;
  const rows = useMemo(() => select(live.rows, all, filter, sort), [live.rows, all, filter, sort]);
  const selected = useMemo(() => rows.filter((row) => selection.has(uidOf(row))), [rows, selection]);
  const scroller = useRef<HTMLDivElement>(null);
  const inView = useWindow(scroller, rows.length, height);
  const [first, end] = wraps ? [0, Math.min(limit, rows.length)] : inView;

  const toggle = (row: Row) => {
    const next = new Set(selection);
    if (!next.delete(uidOf(row))) next.add(uidOf(row));
    setSelection(next);
  };
  const clear = () => setSelection(new Set());
  const onKeyDown = (event: KeyboardEvent) => {
    const at = Number((event.target as Element).closest("tr")?.getAttribute("aria-rowindex") ?? 1) - 2;
    if (event.ctrlKey || event.metaKey) return;
    if (event.key === "x" && actions && rows[at]) return toggle(rows[at]);
    const moves: Record<string, number> = {
      ArrowDown: at + 1,
      j: at + 1,
      ArrowUp: at - 1,
      k: at - 1,
      PageDown: at + 10,
      PageUp: at - 10,
      Home: 0,
      End: rows.length,
    };
    const move = moves[event.key];
    if (move === undefined) return;
    event.preventDefault();
    const to = Math.max(0, Math.min((wraps ? end : rows.length) - 1, move));
    const link = () => scroller.current?.querySelector<HTMLElement>(`[aria-rowindex="${to + 2}"] a`);
    if (link()) return link()?.focus();
    scroller.current?.scrollTo({ top: to * height });
    requestAnimationFrame(() => setTimeout(() => link()?.focus()));
  };
  const spacer = (count: number) =>
    !wraps && count > 0 && <tr aria-hidden="true" style={{ height: `${count * height}px` }} />;
  const total = fields.reduce((sum, it) => sum + it.width, actions ? 4 : 0);
  // In a crowded table, the name gives way before the table scrolls sideways.
  const spare = total > CROWDED ? Math.max(0, (fields.find((it) => it.role === "link")?.width ?? 0) - MIN_NAME) : 0;
  const widthOf = ({ role, width }: Field) =>
    wraps || (role === "link" && (isCompact || spare)) ? undefined : `${width}ch`;

  return (
    <>
      <Problem error={live.error?.isTemporary && live.rows.length ? undefined : live.error} />
      <div
        class={wraps ? "table wraps" : "table"}
        ref={scroller}
        onKeyDown={onKeyDown}
        aria-busy={live.loading}
        hidden={!!live.error && !live.rows.length}
      >
        <table
          aria-label={resource}
          aria-rowcount={rows.length + 1}
          style={{
            minWidth: isCompact || wraps ? undefined : `${total - spare}ch`,
          }}
        >
          <thead>
            <tr aria-rowindex={1}>
              {actions && (
                <th class="select">
                  <input
                    type="checkbox"
                    aria-label="Select all"
                    checked={selected.length > 0}
                    indeterminate={selected.length > 0 && selected.length < rows.length}
                    onChange={() => (selected.length > 0 ? clear() : setSelection(new Set(rows.map(uidOf))))}
                  />
                </th>
              )}
              {fields.map((field) => {
                const { name, description } = field;
                const direction = sort?.name === name ? sort.direction : undefined;
                return (
                  <th key={name} style={{ width: widthOf(field) }} aria-sort={direction}>
                    <button
                      title={description}
                      onClick={() =>
                        setSort({ name, direction: direction === "ascending" ? "descending" : "ascending" })
                      }
                    >
                      {cellText(name)}
                    </button>
                  </th>
                );
              })}
            </tr>
          </thead>
          <tbody>
            {spacer(first)}
            {rows.slice(first, end).map((row, at) => (
              <tr key={keyOf(row.object)} aria-rowindex={first + at + 2}>
                {actions && (
                  <td class="select">
                    <input
                      type="checkbox"
                      aria-label={`Select ${cellText(row.object.metadata?.name)}`}
                      checked={selection.has(uidOf(row))}
                      onChange={() => toggle(row)}
                    />
                  </td>
                )}
                {fields.map((field) => (
                  <td key={field.name} data-label={field.name} title={wraps ? undefined : cellText(field.value(row))}>
                    <Cell resource={resource} field={field} row={row} />
                    {isCompact && (
                      <small>
                        {essentials(all).map((it) => (
                          <span key={it.name}>
                            {it.role || it.name === "Namespace" ? "" : `${cellText(it.name)}: `}
                            <Cell resource={resource} field={it} row={row} />
                          </span>
                        ))}
                      </small>
                    )}
                  </td>
                ))}
              </tr>
            ))}
            {spacer(rows.length - end)}
          </tbody>
        </table>
        {wraps && end < rows.length && (
          <button class="quiet" onClick={() => setLimit(limit + WRAPPED_ROWS)}>
            Show more ({(rows.length - end).toLocaleString("en")} left)
          </button>
        )}
        {rows.length === 0 && (
          <p class="empty">{live.loading ? "Loading…" : filter ? "Nothing matches the filter." : "There are none."}</p>
        )}
      </div>
      {actions && selected.length > 0 && (
        <section class="toolbar selection" aria-label="Selection">
          <strong>{selected.length.toLocaleString("en")} selected</strong>
          {actions(
            selected.map((row) => row.object),
            clear,
          )}
          <button class="quiet" onClick={clear}>
            Clear
          </button>
        </section>
      )}
    </>
  );
}
