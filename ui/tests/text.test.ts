import assert from "node:assert/strict";
import { test } from "node:test";
import { age, amount, printable, quantity } from "../src/format";
import { LineReader, MAX_LINES, merge, splitAt } from "../src/logs/lines";
import { difference, hasUnsafeInteger, toYaml, withResourceVersion } from "../src/yaml/manifest";

const bytes = (text: string) => new TextEncoder().encode(text).buffer;

test("quantities", () => {
  const cases = { "250m": 0.25, "2": 2, "1Ki": 1024, "1e3": 1000, "1E": 1e18, "1x": NaN, "": NaN };
  for (const [text, expected] of Object.entries(cases)) assert.equal(quantity(text), expected, text);
  assert.deepEqual(
    [amount(0.25, "cores"), amount(1536, "bytes"), amount(0, "bytes"), amount(1234.5, "percent"), amount(NaN, "")],
    ["250m", "1.5 KiB", "0 B", "1235%", "–"],
  );
});

test("ages are kubectl's", () => {
  const cases = { 119: "119s", 120: "2m", 150: "2m30s", 7200: "120m", 11_100: "3h5m", 180_000: "2d2h", 900_000: "10d" };
  for (const [seconds, expected] of Object.entries(cases)) assert.equal(age(0, Number(seconds) * 1000), expected);
});

test("escape sequences are dropped and control characters marked", () => {
  assert.equal(
    printable("\x1b[31;1mred\x1b[0m \x1b]8;;http://a\x07link\t\x1b\u202e\0"),
    "red link\t\ufffd\ufffd\ufffd",
  );
});

test("a log is cut into lines wherever its chunks end", () => {
  const whole = bytes("2026-01-02T03:04:05.5Z é one\r\n2026-01-02T03:04:06Z two");
  for (let cut = 0; cut <= whole.byteLength; cut++) {
    const reader = new LineReader("a");
    const lines = [...reader.read(whole.slice(0, cut)), ...reader.read(whole.slice(cut)), ...reader.read()];
    assert.deepEqual(
      lines.map((it) => `${it.time} ${it.text}`),
      ["2026-01-02T03:04:05.500000000Z é one", "2026-01-02T03:04:06.000000000Z two"],
    );
  }
});

test("lines and their number are limited", () => {
  const reader = new LineReader("a");
  for (let i = 0; i < 100; i++) reader.read(bytes("x".repeat(100_000)));
  assert.equal(reader.read(bytes("\n"))[0]?.text, `${"x".repeat(4096)}…`);
  const line = (time: string) => ({ time, source: "", text: "" });
  const merged = merge([line("3")], [line("1"), ...Array.from({ length: MAX_LINES }, () => line("2"))]);
  assert.deepEqual([merged.length, merged[0]?.time, merged.at(-1)?.time], [MAX_LINES, "2", "3"]);
});

test("a search is for text, not for a pattern", () => {
  assert.deepEqual(splitAt("a (B.) bx", "(b."), ["a ", "(B.", ") bx"]);
});

test("strings that Kubernetes would read as something else are quoted", () => {
  for (const text of ["yes", "on", "N", "0644", "1e3", "null", "0x1F", "1_000"]) {
    assert.match(toYaml({ spec: text }), /^spec: ['"]/m, text);
  }
});

test("editing", () => {
  const yaml = toYaml({ metadata: { resourceVersion: "7", managedFields: [{ manager: "a" }] } });
  assert.match(withResourceVersion(yaml, "7", "12"), /^metadata:\n {2}resourceVersion: ['"]12['"]\n$/);
  assert.equal(withResourceVersion(yaml, "6", "12"), yaml);
  assert.deepEqual(difference("a\nb\n", "a\nc\n"), ["@@ line 1", " a", "-b", "+c"]);
  assert.deepEqual(
    [hasUnsafeInteger({ a: [2 ** 60] }), hasUnsafeInteger({ a: [1, null, "9".repeat(30)] })],
    [true, false],
  );
});
