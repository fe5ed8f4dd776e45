// Chooses a namespace. Users who may not list namespaces type its name.

import { useRequest } from "../api/poll";
import type { KubeObject } from "../api/resources";

interface Props {
  value: string;
  /** Leaves out "All namespaces". */
  required?: boolean;
  onChange: (namespace: string) => void;
}

export function Namespaces({ value, required, onChange }: Props) {
  const { data, error } = useRequest<{ items: KubeObject[] }>("/api/v1/namespaces", 30, { limit: "2000" });
  if (error && !data) {
    return (
      <input
        aria-label="Namespace"
        placeholder="Namespace"
        defaultValue={value}
        onChange={(event) => onChange(event.currentTarget.value.trim())}
      />
    );
  }
  const names = new Set([
    ...(required ? [] : [""]),
    value,
    ...(data?.items ?? []).map((it) => it.metadata?.name ?? ""),
  ]);
  return (
    <select aria-label="Namespace" value={value} onChange={(event) => onChange(event.currentTarget.value)}>
      {[...names].sort().map((it) => (
        <option key={it} value={it}>
          {it || "All namespaces"}
        </option>
      ))}
    </select>
  );
}
