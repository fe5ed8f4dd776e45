// A link to another object, or only its name if the server has no such kind or the user may not read it.

import { createContext } from "preact";
import { useContext } from "preact/hooks";
import { useAccess } from "../api/access";
import { byKind, type Catalog } from "../api/resources";
import type { Reference } from "../describe/model";
import { cellText } from "../format";
import { objectLink } from "../state/route";

export const Kinds = createContext<Catalog>(new Map());

export function ObjectLink({ to: { group = "", kind, name, namespace }, text }: { to: Reference; text: string }) {
  const resource = byKind(useContext(Kinds), `${group}/`, kind);
  const scope = resource?.namespaced ? namespace : undefined;
  const may = useAccess(scope);
  if (!resource || !may("get", resource.group, resource.plural, name)) return <>{cellText(text)}</>;
  return <a href={objectLink(resource.id, { metadata: { name, namespace: scope } })}>{cellText(text)}</a>;
}
