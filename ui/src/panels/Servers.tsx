// The Raft members: leader, lag and disks.

import type { Polled } from "../api/poll";
import { amount, count, printable } from "../format";
import { Badge } from "../widgets/Badge";
import { Meter } from "../widgets/Meter";
import { Plain } from "../widgets/Plain";
import { Problem } from "../widgets/Problem";
import { Section } from "../widgets/Section";

interface Server {
  name: string;
  url: string;
  role: string;
  leader: boolean;
  lag: number | null;
  error: string | null;
  version: string | null;
  diskBytes: number | null;
  diskFreeBytes: number | null;
  flushP99Seconds: number | null;
}

export interface Quorum {
  quorum: number;
  term: number;
  objects: number;
  /** Seconds since 1970. */
  now: number;
  lastBackup: number | null;
  servers: Server[];
}

export function Servers({ quorum: { data, error } }: { quorum: Polled<Quorum> }) {
  return (
    <Section title="Servers" note={data?.term && `term ${data.term}, ${count(data.objects, "object")}`}>
      <Problem error={error} />
      {data && (
        <Plain columns={["Name", "Role", "Address", "Lag", "Disk", "Flush p99", "Version"]}>
          {data.servers.map((it) => (
            <tr key={it.url}>
              <td class="nowrap">{printable(it.name)}</td>
              <td>
                {it.error ? (
                  <Badge text="unreachable" tone="bad" />
                ) : it.leader ? (
                  <Badge text="leader" tone="good" />
                ) : (
                  it.role.replace("voter", "follower")
                )}
              </td>
              <td>{it.url}</td>
              <td class="nowrap">{it.lag === null ? "–" : it.lag === 1 ? "1 entry" : `${it.lag} entries`}</td>
              <td>
                {it.error ?? (
                  <Meter used={(it.diskBytes ?? 0) - (it.diskFreeBytes ?? 0)} total={it.diskBytes ?? 0} unit="bytes" />
                )}
              </td>
              <td class="nowrap">{it.flushP99Seconds ? `${amount(1000 * it.flushP99Seconds, "")} ms` : "–"}</td>
              <td>{it.version}</td>
            </tr>
          ))}
        </Plain>
      )}
    </Section>
  );
}
