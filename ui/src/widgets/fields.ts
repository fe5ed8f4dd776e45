// A table's columns, and its rows filtered and sorted. Pure.

import type { Event } from "kubernetes-types/core/v1";
import type { Column, Live, Row } from "../api/live";
import type { Reference } from "../describe/model";
import { cellText, type Tone } from "../format";

/** Widths are in `ch`, the width of a digit. */
const MAX_WIDTH = 56;
const LETTER_WIDTH = 0.93;
/** The size of the text in headers and badges. */
const SMALL = 0.9;
const PADDING = 2.6;
const LAST_SEEN = "Last Seen";
/** So many rows decide the widths. */
const SAMPLE = 300;

export interface Extra {
  name: string;
  value: (row: Row) => unknown;
  /** What it is sorted by, if not by its text. */
  order?: (row: Row) => number;
}

export interface Field extends Extra {
  description?: string;
  /** "object" links to an event's object. */
  role?: "link" | "age" | "status" | "object";
  tone?: (row: Row) => Tone;
  width: number;
}

export interface Sort {
  name: string;
  direction: "ascending" | "descending";
}

const collator = new Intl.Collator("en", { numeric: true });
const nameOf = (row: Row) => row.object.metadata?.name ?? "";
const namespaceOf = (row: Row) => row.object.metadata?.namespace ?? "";
const created = (row: Row) => row.object.metadata?.creationTimestamp ?? "";

export const lastSeen = (it: Event & { deprecatedLastTimestamp?: string }): string =>
  it.series?.lastObservedTime ??
  it.lastTimestamp ??
  it.deprecatedLastTimestamp ??
  it.eventTime ??
  it.metadata.creationTimestamp ??
  "";

/** Orders the events of one second, since their times have no fractions. */
export const byWrite = (a: Row["object"], b: Row["object"]): number =>
  Number(a.metadata?.resourceVersion) - Number(b.metadata?.resourceVersion);

/** The object of an event of either API group. */
export function subjectOf({ object }: Row): Reference | undefined {
  const { involvedObject, regarding = involvedObject } = object as Partial<Event> & {
    regarding?: Event["involvedObject"];
  };
  const { apiVersion = "", kind, name, namespace } = regarding ?? {};
  return kind && name ? { group: /^(.*)\//.exec(apiVersion)?.[1], kind, name, namespace } : undefined;
}

/** The color of a row's Ready column: `0/1`, a number below Desired, or False. A pod that has completed is not marked. */
export function readinessOf(columns: Column[]): (row: Row) => Tone {
  const [ready, desired, status] = ["Ready", "Desired", "Status"].map((name) =>
    columns.findIndex((it) => it.name === name),
  );
  return ({ cells }) => {
    const [has = "", wants = cellText(cells[desired ?? -1])] = cellText(cells[ready ?? -1]).split("/");
    if (has === "False") return "bad";
    if (!(Number(has) < Number(wants)) || /^(Completed|Succeeded)$/.test(cellText(cells[status ?? -1]))) return "";
    return Number(has) === 0 ? "bad" : "warn";
  };
}

/** What a phone shows below the name: the columns that tell whether the object is well, and its namespace. */
export function essentials(fields: Field[]): Field[] {
  const others = fields.filter((it) => it.role !== "link" && it.name !== "Namespace");
  const telling = others.filter((it) => it.role === "status").reverse();
  return [...(telling.length > 0 ? telling : others.slice(0, 1)), ...fields.filter((it) => it.name === "Namespace")];
}

export function fieldsOf({ columns, rows }: Live, namespaces: boolean, wide: boolean, extras: Extra[] = []): Field[] {
  const fields: Omit<Field, "width">[] = [];
  for (const [index, { name, description, format, priority }] of columns.entries()) {
    const cell = (row: Row) => row.cells[index];
    if (priority && (!wide || rows.every((row) => cell(row) === "<none>"))) continue;
    // Few claims and volumes have one, and its long header would push the age out of view.
    if (name === "VolumeAttributesClass" && rows.every((row) => cell(row) === "<unset>")) continue;
    if (format === "name") fields.push({ name, description, role: "link", value: nameOf });
    else if (name === "Age") fields.push({ name, description, role: "age", value: created });
    else if (name === LAST_SEEN && rows[0]?.object.kind === "Event")
      fields.push({ name, description, role: "age", value: (row) => lastSeen(row.object as Event) });
    else if (name === "Object" && rows[0]?.object.kind === "Event")
      fields.push({ name, description, role: "object", value: cell });
    else if (name === "Ready")
      fields.push({ name, description, role: "status", tone: readinessOf(columns), value: cell });
    else
      fields.push({ name, description, role: /^(Status|Phase|Type)$/.test(name) ? "status" : undefined, value: cell });
  }
  if (!fields.some((it) => it.role === "link")) {
    // Events have no name among their columns.
    const reason = fields.find((it) => it.name === "Reason");
    if (reason) reason.role = "link";
    else fields.push({ name: "Name", role: "link", value: nameOf });
  }
  const age = fields.findIndex((it) => it.name === "Age");
  fields.splice(age < 0 ? fields.length : age, 0, ...extras);
  if (namespaces) fields.unshift({ name: "Namespace", value: namespaceOf });
  const sample = rows.filter((_, index) => index % Math.ceil(rows.length / SAMPLE) === 0);
  return fields.map((field) => {
    const lengths = field.role === "age" ? [5] : sample.map((row) => cellText(field.value(row)).length);
    const most = field.role === "link" && field.name === "Name" ? MAX_WIDTH : MAX_WIDTH / 2;
    const cells = Math.max(0, ...lengths) * (field.role === "status" ? SMALL : 1) + (field.role === "status" ? 2.5 : 0);
    const width = LETTER_WIDTH * Math.max((field.name.length + 1) * SMALL, cells);
    return { ...field, width: Math.ceil(Math.min(most, width) + PADDING) };
  });
}

/** A word `key=value` must be exactly a label. Any other word must be in a cell or the namespace, in any case. */
export function select(rows: Row[], fields: Field[], filter: string, sort?: Sort): Row[] {
  const words = filter.split(/\s+/).filter(Boolean);
  const matches = (row: Row) => {
    const text = [namespaceOf(row), nameOf(row), ...row.cells.map(cellText)].join(" ").toLowerCase();
    const labels = () => Object.entries(row.object.metadata?.labels ?? {}).map((it) => it.join("="));
    return words.every((word) => (word.includes("=") ? labels().includes(word) : text.includes(word.toLowerCase())));
  };
  const field = fields.find((it) => (sort ? it.name === sort.name : it.name === LAST_SEEN && it.role === "age"));
  const sign = (sort?.direction === "descending" ? -1 : 1) * (field?.role === "age" ? -1 : 1);
  const key = (row: Row) => (field && !field.order ? cellText(field.value(row)) : "");
  const compare = (a: string, b: string) => (a === b ? 0 : collator.compare(a, b));
  return (words.length ? rows.filter(matches) : rows)
    .map((row) => ({ row, key: key(row), order: field?.order?.(row) ?? 0 }))
    .sort(
      (a, b) =>
        sign * (a.order - b.order || compare(a.key, b.key)) ||
        (field?.name === LAST_SEEN ? sign * byWrite(a.row.object, b.row.object) : 0) ||
        compare(namespaceOf(a.row), namespaceOf(b.row)) ||
        compare(nameOf(a.row), nameOf(b.row)),
    )
    .map((it) => it.row);
}
