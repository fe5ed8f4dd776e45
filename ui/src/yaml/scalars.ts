// Unquoted scalars. Whether `yes` or `0022` is a string depends on the field, so only the server resolves them (proto/wire/yaml). Pure.

import { CORE_SCHEMA, defineScalarTag, DUMP_SCHEMA, mergeTag, NOT_RESOLVED, type Schema } from "js-yaml";

const BOOLEAN = /^(y|yes|true|on|n|no|false|off)$/i;
const NUMBER = /^[-+]?(0x[\da-f]+|0o[0-7]+|0b[01]+|(\d+(\.\d*)?|\.\d+)(e[-+]?\d+)?|\.inf|\.nan)$/i;

/** True for everything that the server may read as a number or a boolean. */
const needsResolving = (text: string): boolean =>
  BOOLEAN.test(text) || (/^[-+.\d]/.test(text) && NUMBER.test(text.replaceAll("_", "")));

const tagOf = (name: string, prefix = "") =>
  defineScalarTag(`tag:yaml.org,2002:${name}`, {
    implicit: true,
    resolve: (text) => (needsResolving(text) ? prefix + text : NOT_RESOLVED),
    checkPattern: needsResolving,
    identify: () => false,
  });

/** Loads numbers and booleans as the text that was typed, after `prefix`. */
export const textSchema = (prefix = ""): Schema =>
  CORE_SCHEMA.withTags(mergeTag, ...["bool", "int", "float"].map((name) => tagOf(name, prefix)));

/** Also quotes the strings that only go-yaml's rules make numbers, such as `0X1F`. */
export const QUOTING_SCHEMA: Schema = DUMP_SCHEMA.withTags(tagOf("unresolved"));
