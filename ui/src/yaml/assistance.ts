// The schema's help in the editor: completion, field documentation, unknown fields and syntax errors.

import { autocompletion, type Completion, type CompletionContext } from "@codemirror/autocomplete";
import { type Diagnostic, linter } from "@codemirror/lint";
import type { Extension, Text } from "@codemirror/state";
import { EditorView } from "@codemirror/view";
import { load, YAMLException } from "js-yaml";
import { request } from "../api/client";
import { type Catalog, listedIn, segment } from "../api/resources";
import { cellText } from "../format";
import { type Document, documentsOf, fieldsIn, isBlank, typeOf, typingAt } from "./outline";
import { ITEM, KindSchema, kindsOf, type Schemas } from "./schema";

const FRESH_MS = 300_000;
const MAX_DOCUMENTS = 200;
/** A longer document is only checked by the server. */
const MAX_CHECKED = 300_000;

export interface FieldHelp {
  path: string;
  type: string;
  description: string;
}

const apiVersionsOf = (catalog: Catalog) =>
  new Set([...catalog.values()].map(({ group, version }) => (group ? `${group}/${version}` : version)));

const loaded = new Map<string, Promise<Schemas>>();

/** Empty if the server has none, and then the editor works without help. */
function schemasOf(apiVersion: string, catalog: Catalog): Promise<Schemas> {
  const [group = "", version] = apiVersion.split("/");
  const isServed = version ? [...catalog.values()].some((it) => listedIn(group).includes(it.group)) : group === "v1";
  if (!isServed) return Promise.resolve({});
  const path = version ? `apis/${segment(group)}/${segment(version)}` : "api/v1";
  let schemas = loaded.get(path);
  if (!schemas) {
    const forget = (ms: number) => void setTimeout(() => loaded.delete(path), ms);
    schemas = request<{ components?: { schemas?: Schemas } }>(`/openapi/v3/${path}`).then(
      ({ components }) => (forget(FRESH_MS), components?.schemas ?? {}),
      () => (forget(5000), {}),
    );
    loaded.set(path, schemas);
  }
  return schemas;
}

async function schemaOf(document: Document, catalog: Catalog): Promise<KindSchema> {
  const { apiVersion, kind } = typeOf(document);
  return new KindSchema(await schemasOf(apiVersion, catalog), apiVersion, kind);
}

const documentAt = (text: Text, position: number): Document =>
  documentsOf(text.toString()).findLast((it) => it.from <= position) ?? { from: 0, text: "" };

async function check(document: Document, catalog: Catalog): Promise<Diagnostic[]> {
  if (document.text.length > MAX_CHECKED || isBlank(document.text)) return [];
  try {
    load(document.text);
  } catch (error) {
    if (!(error instanceof YAMLException)) return [];
    const from = document.from + Math.min(error.mark?.position ?? 0, document.text.length);
    return [{ from, to: from, severity: "error", message: cellText(error.reason) }];
  }
  const schema = await schemaOf(document, catalog);
  return fieldsIn(document)
    .filter(({ parent, name }) => schema.isUnknown(parent, name))
    .map(({ from, to, name }) => ({ from, to, severity: "error", message: cellText(`Unknown field "${name}"`) }));
}

async function complete({ state, pos, explicit }: CompletionContext, catalog: Catalog) {
  const document = documentAt(state.doc, pos);
  const typing = typingAt(document.text.slice(0, pos - document.from));
  if (!typing || !(typing.word || explicit)) return null;
  const { path, isValue, word } = typing;
  const schema = await schemaOf(document, catalog);
  const { properties = {}, enum: choices, type, required } = schema.at(path) ?? {};
  const values = (labels: Iterable<unknown>): Completion[] => [...labels].map((it) => ({ label: cellText(it) }));
  let options: Completion[];
  if (isValue && path.join() === "apiVersion") options = values(apiVersionsOf(catalog));
  else if (isValue && path.join() === "kind")
    options = values(kindsOf(await schemasOf(typeOf(document).apiVersion, catalog)));
  else if (isValue || choices) options = values(choices ?? (type === "boolean" ? [true, false] : []));
  else {
    const names =
      path.length === 0 ? new Set(["apiVersion", "kind", ...Object.keys(properties)]) : Object.keys(properties);
    options = [...names].map((name) => ({
      label: cellText(name),
      apply: /^(object|array)$/.test(schema.at([...path, name])?.type ?? "") ? `${name}:` : `${name}: `,
      detail: schema.typeAt([...path, name]),
      info: cellText(schema.at([...path, name])?.description) || undefined,
      boost: required?.includes(name) ? 1 : 0,
    }));
  }
  return { from: pos - word.length, options, validFor: /^[\w./-]*$/ };
}

/** The last field that starts on the cursor's line, at or before the cursor. */
async function helpAt(view: EditorView, catalog: Catalog): Promise<FieldHelp | undefined> {
  const { doc, selection } = view.state;
  const [cursor, line] = [selection.main.head, doc.lineAt(selection.main.head)];
  const document = documentAt(doc, cursor);
  if (document.text.length > MAX_CHECKED) return undefined;
  const onLine = fieldsIn(document).filter(({ from }) => from >= line.from && from <= line.to);
  const field = onLine.findLast(({ from }) => from <= cursor) ?? onLine[0];
  if (!field) return undefined;
  const [schema, path] = [await schemaOf(document, catalog), [...field.parent, field.name]];
  const description = schema.isUnknown(field.parent, field.name) ? "Unknown field." : schema.at(path)?.description;
  return {
    path: cellText(
      path
        .map((step) => (step === ITEM ? "[]" : `.${step}`))
        .join("")
        .slice(1),
    ),
    type: cellText(schema.typeAt(path)),
    description: cellText(description),
  };
}

export function assistance(catalog: () => Catalog, onHelp: (help: FieldHelp | undefined) => void): Extension {
  let timer: ReturnType<typeof setTimeout> | undefined;
  const checkAll = async ({ state }: EditorView) => {
    const documents = state.readOnly ? [] : documentsOf(state.doc.toString()).slice(0, MAX_DOCUMENTS);
    return (await Promise.all(documents.map((it) => check(it, catalog())))).flat();
  };
  return [
    autocompletion({ override: [(context) => complete(context, catalog())], icons: false }),
    linter(checkAll, { delay: 400 }),
    EditorView.updateListener.of(({ view, selectionSet }) => {
      if (!selectionSet) return;
      clearTimeout(timer);
      const own = (timer = setTimeout(
        () => void helpAt(view, catalog()).then((it) => own === timer && onHelp(it)),
        150,
      ));
    }),
  ];
}
