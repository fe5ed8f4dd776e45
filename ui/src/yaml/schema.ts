// A kind's OpenAPI v3 schema: the schema of a field, its type and its documentation. Pure.

export interface Schema {
  $ref?: string;
  allOf?: Schema[];
  type?: string;
  description?: string;
  enum?: unknown[];
  required?: string[];
  properties?: Record<string, Schema>;
  additionalProperties?: Schema | boolean;
  items?: Schema;
  "x-kubernetes-preserve-unknown-fields"?: boolean;
  "x-kubernetes-embedded-resource"?: boolean;
  "x-kubernetes-group-version-kind"?: { group: string; version: string; kind: string }[];
}

/** One group version's schemas, by name. */
export type Schemas = Record<string, Schema>;

/** A step into a list's items. */
export const ITEM = 0;
export type Path = (string | typeof ITEM)[];

const MAX_REFERENCES = 8;

export const kindsOf = (schemas: Schemas): string[] =>
  Object.values(schemas).flatMap((it) => {
    // The options and events that every group shares name many.
    const [only, ...more] = it["x-kubernetes-group-version-kind"] ?? [];
    return only && more.length === 0 && !it.properties?.items ? [only.kind] : [];
  });

export class KindSchema {
  private readonly root?: Schema;

  constructor(
    private readonly schemas: Schemas,
    apiVersion: string,
    kind: string,
  ) {
    this.root = Object.values(schemas).find((schema) =>
      schema["x-kubernetes-group-version-kind"]?.some(
        (it) => it.kind === kind && (it.group ? `${it.group}/${it.version}` : it.version) === apiVersion,
      ),
    );
  }

  /** A field's own description wins over its type's. */
  private resolve(schema: Schema | undefined): Schema | undefined {
    for (let step = 0; schema && step < MAX_REFERENCES; step++) {
      const name = (schema.$ref ?? schema.allOf?.[0]?.$ref)?.split("/").pop();
      if (!name) break;
      const target = this.schemas[name];
      schema = target && { ...target, description: schema.description ?? target.description };
    }
    return schema;
  }

  at(path: Path): Schema | undefined {
    return path.reduce((parent, step) => {
      if (step === ITEM) return this.resolve(parent?.items);
      const { properties = {}, additionalProperties: any } = parent ?? {};
      if (Object.hasOwn(properties, step)) return this.resolve(properties[step]);
      return typeof any === "object" ? this.resolve(any) : undefined;
    }, this.root);
  }

  /** Whether the server would refuse the field. */
  isUnknown(parent: Path, field: string): boolean {
    const schema = this.at(parent);
    if (!schema?.properties || schema.additionalProperties) return false;
    const isOpen = schema["x-kubernetes-preserve-unknown-fields"] || schema["x-kubernetes-embedded-resource"];
    return !isOpen && !Object.hasOwn(schema.properties, field);
  }

  typeAt(path: Path): string {
    const { type = "" } = this.at(path) ?? {};
    return type === "array" ? `[]${this.at([...path, ITEM])?.type ?? ""}` : type;
  }
}
