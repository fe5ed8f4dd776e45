import assert from "node:assert/strict";
import { test } from "node:test";
import { parseManifests, rebase, updateOf } from "../src/yaml/documents";
import { toYaml } from "../src/yaml/manifest";

const object = (resourceVersion: string, spec: object) => ({
  apiVersion: "v1",
  kind: "A",
  metadata: { resourceVersion },
  spec,
});
const list = (a: number, b: number) => ({
  list: [
    { name: "a", value: a },
    { name: "b", value: b },
  ],
});

test("an edit is carried over, unless both sides changed one field", () => {
  const cases: [object, object, object, object][] = [
    [
      { replicas: 1, tag: "1" },
      { replicas: 1, tag: "2" },
      { replicas: 5, tag: "1" },
      { replicas: 5, tag: "2" },
    ],
    [{ a: 1, b: 1 }, { b: 1 }, { a: 1, constructor: true }, { constructor: true }],
    [{}, { map: { a: 1 } }, { map: { b: 1 } }, { map: { a: 1, b: 1 } }],
    [list(1, 1), list(2, 1), list(1, 3), list(2, 3)],
    [{ a: 1 }, { a: 2 }, { a: 3 }, /changed spec.a meanwhile/],
    [{ a: 1 }, {}, { a: 3 }, /changed spec.a meanwhile/],
    [{ args: [1, 1] }, { args: [2, 1] }, { args: [1, 3] }, /changed spec.args meanwhile/],
  ];
  for (const [base, ours, theirs, expected] of cases) {
    const edit = parseManifests(toYaml(object("1", ours)))[0] ?? assert.fail();
    const merged = () => rebase(edit, object("1", base), object("2", theirs));
    if (expected instanceof RegExp) assert.throws(merged, expected);
    else assert.equal(merged(), toYaml(object("2", expected)));
  }
});

test("a key of stringData conflicts with a change of that key in data", () => {
  const secret = (data?: object, stringData?: object) => ({ apiVersion: "v1", kind: "Secret", data, stringData });
  const [old, mine, theirs] = [btoa("old"), btoa("mine"), btoa("theirs")];
  for (const [base, current, isConflict] of [
    [{ a: old }, { a: theirs }, true],
    [{ a: old }, undefined, true],
    [undefined, { a: theirs }, true],
    [{ a: mine }, { a: theirs }, true],
    [{ a: old }, { a: mine }, false],
    [{ a: old, b: old }, { a: old, b: theirs }, false],
  ] as const) {
    const edit = parseManifests(toYaml(secret(base, { a: "mine" })))[0] ?? assert.fail();
    const merged = () => updateOf(edit, secret(base), secret(current), false);
    if (isConflict) assert.throws(merged, /changed data.a meanwhile/);
    else assert.deepEqual(parseManifests(merged())[0]?.object, { ...secret(current, { a: "mine" }), metadata: {} });
  }
});

test("an update names the version that it was compared with", () => {
  for (const metadata of [{ resourceVersion: "1" }, {}]) {
    const edit = parseManifests(toYaml({ ...object("1", { a: 2 }), metadata }))[0] ?? assert.fail();
    assert.equal(updateOf(edit, object("1", { a: 1 }), object("2", { a: 1 }), true), toYaml(object("2", { a: 2 })));
  }
});
