// Where in a YAML text the documents and fields are. Pure.

import { yamlLanguage } from "@codemirror/lang-yaml";
import type { SyntaxNode } from "@lezer/common";
import { ITEM, type Path } from "./schema";

const MAX_DEPTH = 64;

export interface Document {
  from: number;
  text: string;
}

export interface Field {
  parent: Path;
  name: string;
  /** Of its key. */
  from: number;
  to: number;
}

/** Split as kubectl splits them, at each `---` that is alone on a line. */
export function documentsOf(text: string): Document[] {
  const documents: Document[] = [];
  let from = 0;
  for (const separator of text.matchAll(/^---[ \t]*(#.*)?$/gm)) {
    documents.push({ from, text: text.slice(from, separator.index) });
    from = separator.index + separator[0].length;
  }
  return [...documents, { from, text: text.slice(from) }];
}

/** Only comments and white space. */
export const isBlank = (text: string): boolean => !/^[ \t]*[^\s#]/m.test(text);

const unquoted = (key: string) => key.replace(/^(["'])(.*)\1$/, "$2");

/** Also of a document that is being typed, and does not parse. */
export function typeOf({ text }: Document): { apiVersion: string; kind: string } {
  const field = (name: string) => new RegExp(`^${name}: *["']?([\\w./-]+)`, "m").exec(text)?.[1] ?? "";
  return { apiVersion: field("apiVersion"), kind: field("kind") };
}

export function fieldsIn({ from, text }: Document): Field[] {
  const fields: Field[] = [];
  const walk = (node: SyntaxNode, parent: Path) => {
    if (parent.length > MAX_DEPTH) return;
    const key = node.name === "Pair" ? node.getChild("Key") : null;
    let path: Path = node.name === "Item" ? [...parent, ITEM] : parent;
    if (key) {
      const name = unquoted(text.slice(key.from, key.to));
      if (name === "<<") return;
      fields.push({ parent, name, from: from + key.from, to: from + key.to });
      path = [...parent, name];
    }
    for (let child = key?.nextSibling ?? node.firstChild; child; child = child.nextSibling) walk(child, path);
  };
  walk(yamlLanguage.parser.parse(text).topNode, []);
  return fields;
}

const LINE = /^(?<lead>(?: *- )* *)(?:(?<key>[^\s#:][^:]*):(?: +|$))?(?<rest>.*)$/s;

/**
 * What is being typed at the end of `before`, by indentation, since the line is not yet valid: a key of `path`, or its value.
 * Undefined inside a comment or a block of text.
 */
export function typingAt(before: string): { path: Path; isValue: boolean; word: string } | undefined {
  const lines = before.split("\n").map((line) => LINE.exec(line)?.groups ?? {});
  const { lead = "", key, rest: word = "" } = lines.pop() ?? {};
  if (!/^[\w./-]*$/.test(word)) return undefined;
  const path: Path = key ? [unquoted(key)] : [];
  // Only what starts left of this column is a parent. A list may be indented as far as its key.
  let column = lead.length;
  const enterLists = (dashes: string) => {
    for (let at = Math.min(column, dashes.length) - 1; at >= 0; at--) {
      if (dashes[at] !== "-" || at + 0.5 >= column) continue;
      path.unshift(ITEM);
      column = at + 0.5;
    }
  };
  enterLists(lead);
  for (const { lead: indent = "", key: name, rest = "" } of lines.reverse()) {
    if (name && indent.length < column) {
      if (/^[|>]/.test(rest)) return undefined;
      path.unshift(unquoted(name));
      column = indent.length;
    }
    enterLists(indent);
  }
  return { path, isValue: !!key, word };
}
