// A live table with the server's columns, for any number of rows: sortable, filtered, and navigable with the arrow keys.

import { useMemo, useRef, useState } from "preact/hooks";
import { keyOf, type Live, type Row } from "../api/live";
import { cellText } from "../format";
import { objectLink } from "../route";
import { Age } from "./Age";
import { Badge } from "./Badge";
import { type Field, fieldsOf, select, type Sort } from "./fields";
import { Problem } from "./Problem";
import { useWindow } from "./window";

/** As in table.css. */
const ROW_HEIGHT = 32;

interface Props {
  resource: string;
  live: Live;
  filter?: string;
  namespaces?: boolean;
  wide?: boolean;
}

export function Table({ resource, live, filter = "", namespaces = false, wide = false }: Props) {
  const [sort, setSort] = useState<Sort>();
  const fields = useMemo(() => fieldsOf(live, namespaces, wide), [live, namespaces, wide]);
  const rows = useMemo(() => select(live.rows, fields, filter, sort), [live.rows, fields, filter, sort]);
  const scroller = useRef<HTMLDivElement>(null);
  const [first, end] = useWindow(scroller, rows.length, ROW_HEIGHT);

  const onKeyDown = (event: KeyboardEvent) => {
    const at = Number((event.target as Element).closest("tr")?.getAttribute("aria-rowindex") ?? 1) - 2;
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
    if (move === undefined || event.ctrlKey || event.metaKey) return;
    event.preventDefault();
    const to = Math.max(0, Math.min(rows.length - 1, move));
    const link = () => scroller.current?.querySelector<HTMLElement>(`[aria-rowindex="${to + 2}"] a`);
    if (link()) return link()?.focus();
    scroller.current?.scrollTo({ top: to * ROW_HEIGHT });
    requestAnimationFrame(() => setTimeout(() => link()?.focus()));
  };
  const cell = (field: Field, row: Row) => {
    const text = cellText(field.value(row));
    if (field.role === "age") return <Age since={text} />;
    if (field.role === "status") return <Badge text={text} />;
    if (field.role === "link") return <a href={objectLink(resource, row.object)}>{text}</a>;
    return text === "<none>" ? <span class="muted">–</span> : text;
  };
  const spacer = (count: number) =>
    count > 0 && <tr aria-hidden="true" style={{ height: `${count * ROW_HEIGHT}px` }} />;

  return (
    <>
      <Problem error={live.error?.isTemporary && live.rows.length ? undefined : live.error} />
      <div
        class="table"
        ref={scroller}
        onKeyDown={onKeyDown}
        aria-busy={live.loading}
        hidden={!!live.error && !live.rows.length}
      >
        <table
          aria-label={resource}
          aria-rowcount={rows.length + 1}
          style={{ minWidth: `${fields.reduce((sum, it) => sum + it.width, 0)}ch` }}
        >
          <thead>
            <tr aria-rowindex={1}>
              {fields.map(({ name, description, width }) => {
                const direction = sort?.name === name ? sort.direction : undefined;
                return (
                  <th key={name} style={{ width: `${width}ch` }} aria-sort={direction}>
                    <button
                      title={description}
                      onClick={() =>
                        setSort({ name, direction: direction === "ascending" ? "descending" : "ascending" })
                      }
                    >
                      {name}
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
                {fields.map((field) => (
                  <td key={field.name} title={cellText(field.value(row))}>
                    {cell(field, row)}
                  </td>
                ))}
              </tr>
            ))}
            {spacer(rows.length - end)}
          </tbody>
        </table>
        {rows.length === 0 && (
          <p class="empty">{live.loading ? "Loading…" : filter ? "Nothing matches the filter." : "There are none."}</p>
        )}
      </div>
    </>
  );
}
