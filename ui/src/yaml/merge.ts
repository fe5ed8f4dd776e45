// A three-way merge, which carries an edit over to an object that has changed meanwhile. Pure.

const isMap = (value: unknown): value is Record<string, unknown> =>
  typeof value === "object" && value !== null && !Array.isArray(value);
const isList = (value: unknown): value is unknown[] => Array.isArray(value);
const field = (map: Record<string, unknown>, key: string) => (Object.hasOwn(map, key) ? map[key] : undefined);
const namesOf = (list: unknown[]) => list.map((it) => (isMap(it) ? it.name : undefined));

function isEqual(a: unknown, b: unknown): boolean {
  if (isList(a) && isList(b)) return a.length === b.length && a.every((it, at) => isEqual(it, b[at]));
  if (isMap(a) && isMap(b)) return Object.keys({ ...a, ...b }).every((key) => isEqual(field(a, key), field(b, key)));
  return a === b;
}

export const conflictAt = (field: string): Error =>
  new Error(`Someone else changed ${field} meanwhile. Undo your change to it, or cancel and edit again.`);

/** Throws if both sides changed one field. A list is one field, unless its items have the same names on all sides. */
export function merge(base: unknown, ours: unknown, theirs: unknown, path = ""): unknown {
  if (isEqual(base, ours)) return theirs;
  if (isEqual(base, theirs) || isEqual(ours, theirs)) return ours;
  const before = base ?? {};
  if (isMap(before) && isMap(ours) && isMap(theirs)) {
    const merged = Object.keys({ ...ours, ...theirs }).map((key) => [
      key,
      merge(field(before, key), field(ours, key), field(theirs, key), `${path}.${key}`),
    ]);
    return Object.fromEntries(merged.filter(([, value]) => value !== undefined));
  }
  if (isList(base) && isList(ours) && isList(theirs)) {
    const names = namesOf(base);
    const areKeys = names.every(Boolean) && new Set(names).size === names.length;
    if (areKeys && isEqual(names, namesOf(ours)) && isEqual(names, namesOf(theirs)))
      return base.map((it, at) => merge(it, ours[at], theirs[at], `${path}[${at}]`));
  }
  throw conflictAt(path.slice(1));
}
