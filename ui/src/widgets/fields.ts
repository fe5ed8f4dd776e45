// A table's columns, and its rows filtered and sorted. Pure.

import type { Live, Row } from "../api/live";
import { cellText } from "../format";

/** In characters. */
const MAX_WIDTH = 60;
/** So many rows decide the widths. */
const SAMPLE = 300;

export interface Field {
  name: string;
  description?: string;
  role?: "link" | "age" | "status";
  width: number;
  value: (row: Row) => unknown;
}

export interface Sort {
  name: string;
  direction: "ascending" | "descending";
}

const collator = new Intl.Collator("en", { numeric: true });
const nameOf = (row: Row) => row.object.metadata?.name ?? "";
const namespaceOf = (row: Row) => row.object.metadata?.namespace ?? "";
const created = (row: Row) => row.object.metadata?.creationTimestamp ?? "";

export function fieldsOf({ columns, rows }: Live, namespaces: boolean, wide: boolean): Field[] {
  const fields: Omit<Field, "width">[] = [];
  for (const [index, { name, description, format, priority }] of columns.entries()) {
    if (priority && (!wide || rows.every((row) => row.cells[index] === "<none>"))) continue;
    const role =
      format === "name" ? "link" : name === "Age" ? "age" : /^(Status|Phase|Type)$/.test(name) ? "status" : undefined;
    fields.push({ name, description, role, value: role === "link" ? nameOf : (row) => row.cells[index] });
  }
  if (!fields.some((it) => it.role === "link")) fields.push({ name: "Name", role: "link", value: nameOf });
  if (namespaces) fields.unshift({ name: "Namespace", value: namespaceOf });
  const sample = rows.filter((_, index) => index % Math.ceil(rows.length / SAMPLE) === 0);
  return fields.map((field) => {
    const longest = Math.max(
      field.name.length + 1,
      field.role === "age" ? 6 : 0,
      ...sample.map((row) => cellText(field.value(row)).length),
    );
    return { ...field, width: Math.min(MAX_WIDTH, longest) + (field.role === "status" ? 5 : 3) };
  });
}

/** Each word of the filter must be in a cell or the namespace, or be a label as `key=value`. */
export function select(rows: Row[], fields: Field[], filter: string, sort?: Sort): Row[] {
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  const matches = (row: Row) => {
    const text = [namespaceOf(row), nameOf(row), ...row.cells.map(cellText)].join(" ").toLowerCase();
    const labels = () => Object.entries(row.object.metadata?.labels ?? {}).map((it) => it.join("=").toLowerCase());
    return words.every((word) => text.includes(word) || (word.includes("=") && labels().includes(word)));
  };
  const field = fields.find((it) => it.name === sort?.name);
  const sign = (sort?.direction === "descending" ? -1 : 1) * (field?.role === "age" ? -1 : 1);
  const key = (row: Row) => (!field ? "" : field.role === "age" ? created(row) : cellText(field.value(row)));
  const compare = (a: string, b: string) => (a === b ? 0 : collator.compare(a, b));
  return (words.length ? rows.filter(matches) : rows)
    .map((row) => ({ row, key: key(row) }))
    .sort(
      (a, b) =>
        sign * compare(a.key, b.key) ||
        compare(namespaceOf(a.row), namespaceOf(b.row)) ||
        compare(nameOf(a.row), nameOf(b.row)),
    )
    .map((it) => it.row);
}
