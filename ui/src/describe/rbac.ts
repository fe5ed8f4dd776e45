// Roles, their bindings and service accounts. Pure.

import type { ServiceAccount } from "kubernetes-types/core/v1";
import type { ClusterRole, RoleBinding } from "kubernetes-types/rbac/v1";
import { type Block, link, linkTo, selector } from "./model";

export function role({ rules, aggregationRule }: ClusterRole): Block[] {
  const rows = (rules ?? []).map((rule) => [
    rule.apiGroups?.map((group) => group || "core").join(", "),
    (rule.resources ?? rule.nonResourceURLs)?.join(", "),
    rule.resourceNames?.join(", "),
    rule.verbs.join(", "),
  ]);
  const aggregated = aggregationRule?.clusterRoleSelectors?.map((it) => selector(it, "all"));
  return [
    {
      title: "Rules",
      columns: ["API groups", "Resources or URLs", "Names", "Verbs"],
      rows,
      empty: "It allows nothing.",
    },
    { title: "Aggregation", facts: [["Rules of ClusterRoles with", aggregated]] },
  ];
}

export const binding = ({ roleRef, subjects = [] }: RoleBinding): Block[] => [
  { title: "Role", facts: [["Grants", linkTo(roleRef)]] },
  {
    title: "Subjects",
    columns: ["Kind", "Name", "Namespace"],
    rows: subjects.map(({ kind, name, namespace }) => [
      kind,
      kind === "ServiceAccount" ? link(kind, name, { namespace }) : name,
      link("Namespace", namespace),
    ]),
    empty: "It applies to nobody.",
  },
];

export const serviceAccount = (account: ServiceAccount): Block[] => [
  {
    title: "Settings",
    facts: [
      ["Mounts its token", account.automountServiceAccountToken ?? true],
      ["Image pull secrets", account.imagePullSecrets?.map((it) => link("Secret", it.name))],
      ["Mountable secrets", account.secrets?.map((it) => link("Secret", it.name))],
    ],
  },
];
