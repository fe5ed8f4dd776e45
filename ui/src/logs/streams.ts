// Follows the logs of a changing set of containers, one WebSocket each.

import type { Pod } from "kubernetes-types/core/v1";
import { asApiError, send, sleep, socket } from "../api/client";
import { pathTo, PODS } from "../api/resources";
import { untilClosed } from "../api/session";
import { LineReader, type LogLine, MAX_LINES, merge } from "./lines";

/** A browser opens about 200 WebSockets at most. */
export const MAX_STREAMS = 100;
const REDRAW_MS = 200;
const RETRY_MS = 2000;
const MAX_RETRY_MS = 30_000;

/** One run of a container. */
export interface Run {
  key: string;
  label: string;
  path: string;
  container: string;
  previous: boolean;
  running: boolean;
}

export function runsOf(pod: Pod, previous: boolean): Run[] {
  const { initContainerStatuses = [], containerStatuses = [], ephemeralContainerStatuses = [] } = pod.status ?? {};
  const statuses = [...initContainerStatuses, ...containerStatuses, ...ephemeralContainerStatuses];
  return statuses.flatMap(({ name, state, lastState, containerID }) => {
    // A container that waits to restart shows its last run.
    const id = previous || state?.waiting ? lastState?.terminated?.containerID : containerID;
    if (!id) return [];
    const label = statuses.length > 1 ? `${pod.metadata?.name}/${name}` : (pod.metadata?.name ?? "");
    const key = `${pod.metadata?.uid}/${name}/${id}`;
    return [
      {
        key,
        label,
        path: `${pathTo(PODS, pod)}/log`,
        container: name,
        previous,
        running: !previous && !!state?.running,
      },
    ];
  });
}

export class Streams {
  private readonly runs = new Map<string, { run: Run; abort: AbortController }>();
  private lines: LogLine[] = [];
  private fresh: LogLine[] = [];
  private timer?: ReturnType<typeof setTimeout>;

  constructor(
    private readonly onLines: (lines: LogLine[]) => void,
    private readonly onError: (error?: Error) => void,
  ) {}

  /** The lines of runs that are no longer listed stay. */
  follow(runs: Run[]): void {
    const wanted = new Map(runs.slice(0, MAX_STREAMS).map((it) => [it.key, it]));
    for (const [key, known] of this.runs) {
      const run = wanted.get(key);
      if (run) {
        known.run = run;
      } else {
        known.abort.abort();
        this.runs.delete(key);
      }
    }
    const tailLines = String(Math.min(2000, Math.floor(MAX_LINES / wanted.size)));
    for (const [key, run] of wanted) {
      if (this.runs.has(key)) continue;
      const stream = { run, abort: new AbortController() };
      this.runs.set(key, stream);
      void this.read(() => stream.run, tailLines, stream.abort.signal);
    }
  }

  stop(): void {
    this.follow([]);
    clearTimeout(this.timer);
  }

  private async read(run: () => Run, tailLines: string, signal: AbortSignal): Promise<void> {
    const { path, container, label, previous } = run();
    const which = { container, previous: previous ? "true" : undefined };
    let last = "";
    while (!signal.aborted) {
      // `sinceTime` has whole seconds, so a reconnect repeats some lines.
      const [seen, reader] = [last, new LineReader(label)];
      const take = (lines: LogLine[]) => {
        last = lines.at(-1)?.time ?? last;
        this.add(seen ? lines.filter((it) => it.time > seen) : lines);
      };
      const start = seen ? { sinceTime: `${seen.slice(0, 19)}Z` } : { tailLines };
      const log = socket(path, { ...which, ...start, timestamps: "true", follow: String(!previous) }, [
        "binary.k8s.io",
      ]);
      log.onopen = () => this.onError(undefined);
      log.onmessage = ({ data }: MessageEvent<ArrayBuffer>) => take(reader.read(data));
      const { opened, clean } = await untilClosed(log, signal);
      if (clean) take(reader.read());
      if (clean && !run().running) return;
      await sleep(RETRY_MS, signal);
      // A browser does not say why a WebSocket was refused, and one that hangs holds up the others. A plain request does neither.
      for (let pause = RETRY_MS; !opened && !signal.aborted; pause = Math.min(2 * pause, MAX_RETRY_MS)) {
        const error = await send(path, { query: { ...which, limitBytes: "1" }, signal }).then(
          () => undefined,
          asApiError,
        );
        if (!error || signal.aborted) break;
        this.onError(error);
        if (error.status === 403) return;
        await sleep(pause, signal);
      }
    }
  }

  private add(lines: LogLine[]): void {
    if (lines.length === 0) return;
    for (const line of lines) this.fresh.push(line);
    if (this.fresh.length > 2 * MAX_LINES) this.fresh = merge([], this.fresh);
    this.timer ??= setTimeout(() => {
      [this.lines, this.fresh, this.timer] = [merge(this.lines, this.fresh), [], undefined];
      this.onLines(this.lines);
    }, REDRAW_MS);
  }
}
