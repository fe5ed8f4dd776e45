// Whether the rules of a SelfSubjectRulesReview allow a request. Pure. Upstream: RBAC's `RuleAllows`.

export interface Rules {
  incomplete?: boolean;
  resourceRules?: { verbs?: string[]; apiGroups?: string[]; resources?: string[]; resourceNames?: string[] }[];
  nonResourceRules?: { verbs?: string[]; nonResourceURLs?: string[] }[];
}

/** `resource` may name a subresource: `pods/exec`. */
export type Attributes =
  { verb: string; group: string; resource: string; name?: string } | { verb: string; path: string };

const covers = (values: string[] | undefined, value: string): boolean =>
  !!values?.some((it) => it === "*" || it === value);

export function allows(rules: Rules, request: Attributes): boolean {
  if ("path" in request) {
    const matches = (url: string) =>
      url.endsWith("*") ? request.path.startsWith(url.replace(/\*+$/, "")) : url === request.path;
    return !!rules.nonResourceRules?.some((it) => covers(it.verbs, request.verb) && it.nonResourceURLs?.some(matches));
  }
  const { verb, group, resource, name } = request;
  const subresource = resource.split("/")[1];
  return !!rules.resourceRules?.some(
    (it) =>
      covers(it.verbs, verb) &&
      covers(it.apiGroups, group) &&
      (covers(it.resources, resource) || (!!subresource && it.resources?.includes(`*/${subresource}`))) &&
      (!it.resourceNames?.length || (!!name && it.resourceNames.includes(name))),
  );
}
