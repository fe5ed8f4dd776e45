import assert from "node:assert/strict";
import { test } from "node:test";
import {
  conceal,
  entriesOf,
  fromBase64,
  hasPlaceholders,
  keyConflict,
  type Keyed,
  lineEndingOf,
  patchOf,
  plainTextKeys,
  restore,
  toBase64,
} from "../src/data/values";
import { parseManifests, rewrite, withStoredValues } from "../src/yaml/documents";
import { newDraft, withText } from "../src/yaml/draft";
import { toYaml } from "../src/yaml/manifest";
import { fieldsIn, typingAt } from "../src/yaml/outline";
import { KindSchema, type Schemas } from "../src/yaml/schema";

const secret = (data: Record<string, string>, annotations: Record<string, string> = {}): Keyed => ({
  apiVersion: "v1",
  kind: "Secret",
  metadata: { annotations },
  data,
});

test("any bytes survive being stored, read and edited as text", () => {
  const pieces = [[97], [10], [13], [0], [27], [0xef, 0xbb, 0xbf], [0xc3, 0xa9], [0xc3], [0xff], [0xed, 0xa0, 0x80]];
  let seed = 1;
  const random = (below: number) => (seed = (seed * 48271) % 2147483647) % below;
  for (let round = 0; round < 2000; round++) {
    const bytes = Uint8Array.from(Array.from({ length: random(5) }, () => pieces[random(pieces.length)] ?? []).flat());
    const kind = round % 2 ? "Secret" : "ConfigMap";
    const json = JSON.stringify({ kind, ...patchOf({ kind }, "k", bytes) }, (_, value: unknown) => value ?? undefined);
    const [entry, ...more] = entriesOf(JSON.parse(json) as Keyed);
    assert.deepEqual([entry?.bytes, more], [bytes, []]);
    assert.deepEqual(fromBase64(toBase64(bytes)), bytes);
    const ending = entry?.text !== undefined && lineEndingOf(entry.text);
    if (ending) assert.deepEqual(new TextEncoder().encode(entry.text?.replace(/\r\n?|\n/g, ending)), bytes);
  }
});

test("hidden values are not in the YAML, and come back after an edit", () => {
  const copy = '{"data":{"a":"c2VjcmV0"}}';
  const original = secret(
    { a: "c2VjcmV0", ["__proto__"]: "c2VjcmV0", constructor: "c2VjcmV0" },
    { "kubectl.kubernetes.io/last-applied-configuration": copy, "example.com/copy": copy, note: "visible" },
  );
  const text = toYaml(conceal(original));
  assert.doesNotMatch(text, /c2VjcmV0/);
  assert.match(text, /note: visible/);
  const edited = (yaml: string) => restore(parseManifests(yaml)[0]?.object ?? {}, original);
  assert.equal(toYaml(edited(text)), toYaml(original));
  assert.throws(() => edited(text.replace("  a:", "  toString:")), /placeholder for the value of toString/);
  assert.deepEqual(conceal(secret({ a: "bmV3", b: "bmV3" }), original).data, { a: "(hidden, changed)", b: "(hidden)" });
});

test("a placeholder becomes the stored value, or is refused", () => {
  const metadata = { resourceVersion: "7" };
  const stored = {
    metadata: { ...metadata, annotations: { copy: "{}" } },
    data: { a: "YQ==" },
    binaryData: { b: "AA==" },
  };
  const cases: [string, string, object | RegExp][] = [
    ["ConfigMap", "data: {a: (hidden), c: new}", { data: { a: "YQ==", c: "new" } }],
    ["ConfigMap", "binaryData: {b: (hidden)}", { binaryData: { b: "AA==" } }],
    ["ConfigMap", 'data: {a: "(hidden)\\n"}', { data: { a: "YQ==" } }],
    ["Secret", "data: {a: (hidden)}", { data: { a: "YQ==" } }],
    ["Secret", "stringData: {a: (hidden), c: new}", { stringData: { c: "new" }, data: { a: "YQ==" } }],
    ["Secret", "metadata: {annotations: {copy: (hidden)}}", { metadata: { annotations: { copy: "{}" }, ...metadata } }],
    ["Secret", "stringData: {c: (hidden)}", /placeholder for the value of c/],
    ["ConfigMap", "data: {b: (hidden)}", /placeholder for the value of b/],
    ["ConfigMap", 'data: {a: "(hidden, changed)"}', /placeholder for the value of a/],
  ];
  for (const [kind, fields, expected] of cases) {
    const manifest = parseManifests(`{apiVersion: v1, kind: ${kind}, ${fields}}`)[0] ?? assert.fail();
    assert.ok(hasPlaceholders(manifest.object), fields);
    assert.deepEqual(plainTextKeys(manifest.object), []);
    assert.throws(() => withStoredValues(manifest, {}), /placeholder/);
    if (expected instanceof RegExp) assert.throws(() => withStoredValues(manifest, stored), expected);
    else assert.equal(withStoredValues(manifest, stored), toYaml({ apiVersion: "v1", kind, metadata, ...expected }));
  }
});

test("an edit of a key says what happened to the key or its object", () => {
  const version = (uid: string, data: Record<string, string>) => ({ kind: "ConfigMap", metadata: { uid }, data });
  const original = version("1", { a: "x" });
  const [entry] = entriesOf(original);
  for (const [edit, current, key, expected] of [
    [{ original, entry }, version("1", { a: "x", b: "y" }), "a", /^$/],
    [{ original, entry }, version("1", { a: "y" }), "a", /changed this key/],
    [{ original, entry }, version("1", {}), "a", /removed this key/],
    [{ original, entry }, version("2", { a: "x" }), "a", /ConfigMap was deleted and created again/],
    [{ original }, undefined, undefined, /ConfigMap was deleted meanwhile/],
    [{ original }, original, "a", /exists already/],
    [{ original }, original, "constructor", /^$/],
  ] as const)
    assert.match(keyConflict(edit, current, key)?.message ?? "", expected);
});

test("plain text in a Secret's data is noticed", () => {
  const data = { typed: "Winter27", invalid: "my password!", text: "V2ludGVyMjc=", empty: "", old: "AP8=" };
  assert.deepEqual(plainTextKeys(secret(data), secret({ old: "AP8=" })), ["typed", "invalid"]);
});

test("a text is split into objects, or refused with its line", () => {
  const object = "apiVersion: v1\nkind: A\n";
  const list = "{apiVersion: v1, kind: List, items: [{apiVersion: v1, kind: B, mode: 0644}]}";
  const bodies = parseManifests(`# only a comment\n---\n${object}text: |\n  ---\n--- # next\n${list}\n---\n`).map(
    (it) => it.body,
  );
  assert.deepEqual(bodies, [`\n${object}text: |\n  ---\n`, "apiVersion: v1\nkind: B\nmetadata: {}\nmode: 0644\n"]);
  const doubling = Array.from({ length: 40 }, (_, at) => `k${at + 1}: &k${at + 1} [*k${at}, *k${at}]`).join("\n");
  for (const [text, error] of [
    ["\n".repeat(1_000_000), /no object/],
    [`${object}---\nkind: A`, /Line 4: .*apiVersion/],
    [`${object}---\na: 1\na: 2`, /Line 5: duplicated/],
    [`${object}k0: &k0 a\n${doubling}`, /alias/],
    [`${object}a: &a [*a]`, /alias/],
    [`${object}---\n`.repeat(201), /more than 200/],
  ] as const)
    assert.throws(() => parseManifests(text), error);
});

test("a scalar keeps its meaning in a List and in an edit", () => {
  const unquoted = ["yes", "Off", "0022", "0X1F", "1_000", "1.10", "-1e3", "9007199254740993", "null", "1.2.3"];
  const strings = ["yes", "0022", "0X1F", "0O17", "1_e3", "12:30", "null"];
  for (const [typed, sent] of [
    ...unquoted.map((it) => [it, it]),
    ...strings.map((it) => [`"${it}"`, `'${it}'`]),
    ["12:30", "'12:30'"],
    ["!!str 1", "'1'"],
  ]) {
    const text = `{apiVersion: v1, kind: A, on: [${typed}]}`;
    const [item, alone] = parseManifests(`{apiVersion: v1, kind: List, items: [${text}]}\n---\n${text}`);
    const expected = `apiVersion: v1\nkind: A\nmetadata: {}\non:\n  - ${sent}\n`;
    assert.deepEqual([item?.body, alone && rewrite(alone, (it) => it)], [expected, expected]);
  }
});

test("a file or an example replaces only an untouched example", () => {
  for (const [sources, expected] of [
    [["example", "file"], "1"],
    [["example", "example"], "1"],
    [["file", "file"], "0\n---\n1"],
    [["file", "example"], "0\n---\n1"],
  ] as const) {
    let draft = newDraft("n");
    for (const [at, from] of sources.entries()) draft = withText(draft, String(at), from);
    assert.equal(draft.text, expected);
  }
});

test("the field that is being typed", () => {
  for (const [before = "", expected] of [
    ["spec:\n  rep", "spec"],
    ["spec:\n  a: 1\n\n  # note\nme", ""],
    ["spec:\n  containers:\n  - name: a\n    im", "spec.containers.0"],
    ["spec:\n  containers:\n    - name: a\n    - im", "spec.containers.0"],
    ["spec:\n  containers:\n  - name: a\n  vol", "spec"],
    ["containers:\n- env:\n  - name: a\n  ports:\n  - ", "containers.0.ports.0"],
    ["spec:\n  restartPolicy: Ne", "spec.restartPolicy="],
    ["data:\n  script: |\n    ec", undefined],
    ["spec:\n  # no", undefined],
  ]) {
    const typing = typingAt(before);
    assert.equal(typing && typing.path.join(".") + (typing.isValue ? "=" : ""), expected, before);
  }
});

test("unknown fields are found, except where any field is allowed", () => {
  const schemas: Schemas = {
    A: {
      "x-kubernetes-group-version-kind": [{ group: "g", version: "v1", kind: "A" }],
      properties: {
        list: { items: { allOf: [{ $ref: "#/components/schemas/B" }] } },
        map: { additionalProperties: { $ref: "#/components/schemas/B" } },
        open: { properties: {}, "x-kubernetes-preserve-unknown-fields": true },
        loop: { $ref: "#/components/schemas/Loop" },
      },
    },
    B: { properties: { name: {} } },
    Loop: { $ref: "#/components/schemas/Loop" },
  };
  const schema = new KindSchema(schemas, "g/v1", "A");
  const text =
    'list:\n- "name": a\n  bad1: {x: 1}\n- {name: b, bad2: 1}\nmap: {any: {toString: 1}}\nopen: {x: 1}\nloop: {x: 1}\n';
  const unknown = fieldsIn({ from: 0, text }).filter((it) => schema.isUnknown(it.parent, it.name));
  assert.deepEqual(
    unknown.map((it) => text.slice(it.from, it.to)),
    ["bad1", "bad2", "toString"],
  );
});
