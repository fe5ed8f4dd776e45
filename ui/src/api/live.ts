// A list that follows the cluster: listed in pages, then watched. It resumes after a disconnect and relists if it cannot.

import { useEffect, useState } from "preact/hooks";
import { ApiError, asApiError, request, send, sleep, socket, TABLE } from "./client";
import { type KubeObject, segment } from "./resources";
import { outage, untilClosed } from "./session";

/** The first page is small, so that it shows at once. */
const FIRST_PAGE = 250;
const PAGE = 2500;
const MAX_ROWS = 50_000;
const REDRAW_MS = 200;
const POLL_MS = 10_000;
const TOO_MANY = new ApiError(413, `Only the first ${MAX_ROWS} objects are shown, and they are not updated.`);

export interface Column {
  name: string;
  type: string;
  format?: string;
  description?: string;
  priority?: number;
}

export interface Row<T = KubeObject> {
  /** In a table, its metadata only. */
  object: T;
  cells: unknown[];
}

export interface Source {
  path: string;
  /** One object of the collection. It needs the right to get it, not to list. */
  name?: string;
  labelSelector?: string;
  fieldSelector?: string;
  /** With the server's columns. "full" also has the whole objects. */
  table?: "metadata" | "full";
  /** A list of several pages ends after the first, and is not watched. */
  onePage?: boolean;
}

export interface Live<T = KubeObject> {
  rows: Row<T>[];
  columns: Column[];
  loading: boolean;
  /** `onePage` has left out objects. */
  isPartial?: boolean;
  error?: ApiError;
}

interface Page extends KubeObject {
  metadata?: KubeObject["metadata"] & { continue?: string };
  columnDefinitions?: Column[] | null;
  rows?: Row[] | null;
  items?: KubeObject[] | null;
}

export const keyOf = ({ metadata }: KubeObject): string => `${metadata?.namespace ?? ""}/${metadata?.name}`;

function rowsOf(page: Page, isList: boolean): Row[] {
  const objects = isList ? (page.items ?? []) : [page];
  const rows = page.kind === "Table" ? (page.rows ?? []) : objects.map((object) => ({ object, cells: [] }));
  for (const row of rows) delete row.object.metadata?.managedFields;
  return rows;
}

class Follower {
  private rows = new Map<string, Row>();
  private state: Omit<Live, "rows"> = { columns: [], loading: true };
  private version = "";
  private timer?: ReturnType<typeof setTimeout>;

  constructor(
    private readonly source: Source,
    private readonly signal: AbortSignal,
    private readonly onChange: (live: Live) => void,
  ) {}

  async run(): Promise<void> {
    while (!this.signal.aborted) {
      try {
        await this.list();
        if (this.state.isPartial) return;
        let watched = false;
        while (!this.signal.aborted && (await this.watch())) {
          watched = true;
          await sleep(500, this.signal);
        }
        // A watch that never opens is forbidden or unsupported.
        await sleep(watched || outage.value ? 1000 : POLL_MS, this.signal);
      } catch (thrown) {
        const error = asApiError(thrown);
        if (error === TOO_MANY) return this.publish({ error, loading: false });
        if (!error.isTemporary && error.status !== 410) this.rows.clear();
        this.publish({ error, loading: false });
        await sleep(error.isTemporary || error.status === 410 ? 1500 : 5000, this.signal);
      }
    }
  }

  private get target(): string {
    const { path, name } = this.source;
    return name ? `${path}/${segment(name)}` : path;
  }

  private get query() {
    const { labelSelector, fieldSelector, table } = this.source;
    return { labelSelector, fieldSelector, includeObject: table === "full" ? "Object" : undefined };
  }

  private async list(): Promise<void> {
    const { name, table, onePage } = this.source;
    const rows = new Map<string, Row>();
    // A relist replaces the old rows only when it is complete.
    if (this.rows.size === 0) this.rows = rows;
    let next: string | undefined;
    do {
      const query = { ...this.query, limit: name ? undefined : String(next ? PAGE : FIRST_PAGE), continue: next };
      const page = await request<Page>(this.target, { query, accept: table && TABLE, signal: this.signal });
      for (const row of rowsOf(page, !name)) rows.set(keyOf(row.object), row);
      const isPartial = onePage && !!page.metadata?.continue;
      next = isPartial ? undefined : page.metadata?.continue;
      this.version = name ? "" : (page.metadata?.resourceVersion ?? "");
      if (!next) this.rows = rows;
      this.publish({
        columns: page.columnDefinitions ?? this.state.columns,
        loading: !!next,
        isPartial,
        error: undefined,
      });
      if (next && rows.size >= MAX_ROWS) throw TOO_MANY;
    } while (next);
  }

  /** Whether another watch can continue where this one ended. */
  private async watch(): Promise<boolean> {
    const { path, name, table } = this.source;
    const query = { ...this.query, watch: "true", allowWatchBookmarks: "true", resourceVersion: this.version };
    if (name) query.fieldSelector = `metadata.name=${name.replace(/[\\,=]/g, "\\$&")}`;
    const watch = socket(path, query, [table ? "table.v1.caravel.dev" : "binary.k8s.io"]);
    let failed = false;
    // A watch from no revision says nothing of an object that was deleted since it was read.
    watch.onopen = () => {
      if (this.version) return;
      send(this.target, { signal: this.signal }).catch((error: unknown) => {
        failed = asApiError(error).status === 404;
        if (failed) watch.close();
      });
    };
    watch.onmessage = ({ data }: MessageEvent<string>) => {
      const { type, object } = JSON.parse(data) as { type: string; object: Page };
      if (type === "ERROR" || this.rows.size > MAX_ROWS) {
        failed = true;
        return watch.close();
      }
      this.version = object.metadata?.resourceVersion ?? this.version;
      if (type === "BOOKMARK") return;
      for (const row of rowsOf(object, false)) {
        if (type === "DELETED") this.rows.delete(keyOf(row.object));
        else this.rows.set(keyOf(row.object), row);
      }
      this.timer ??= setTimeout(() => this.publish({}), REDRAW_MS);
    };
    return (await untilClosed(watch, this.signal)).opened && !failed;
  }

  private publish(change: Partial<Live>): void {
    clearTimeout(this.timer);
    this.timer = undefined;
    this.state = { ...this.state, ...change };
    if (!this.signal.aborted) this.onChange({ ...this.state, rows: [...this.rows.values()] });
  }
}

const LOADING: Live<never> = { rows: [], columns: [], loading: true };
const NOTHING: Live<never> = { ...LOADING, loading: false };

export function useLive<T = KubeObject>(source: Source | undefined): Live<T> {
  const key = source && JSON.stringify(source);
  const [state, setState] = useState<{ key?: string; live: Live }>({ live: NOTHING });
  useEffect(() => {
    if (!key) return;
    const abort = new AbortController();
    void new Follower(JSON.parse(key) as Source, abort.signal, (live) => setState({ key, live })).run();
    return () => abort.abort();
  }, [key]);
  if (!key) return NOTHING;
  return state.key === key ? (state.live as Live<T>) : LOADING;
}
