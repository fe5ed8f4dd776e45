// Requests and WebSockets to the API, with the user's credentials. Every URL is on this origin.

import { base64url, credentials } from "./credentials";

const TIMEOUT_MS = 65_000;

export const TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
export const MERGE_PATCH = "application/merge-patch+json";

export type Query = Record<string, string | undefined>;

export interface Options {
  method?: string;
  query?: Query;
  accept?: string;
  contentType?: string;
  /** A string is sent as it is, anything else as JSON. */
  body?: unknown;
  signal?: AbortSignal;
  token?: string;
  onWarning?: (text: string) => void;
}

/** `status` is 0 if no server answered. */
export class ApiError extends Error {
  constructor(
    readonly status: number,
    message: string,
  ) {
    super(message);
  }

  get isTemporary(): boolean {
    return this.status === 0 || this.status === 429 || this.status >= 500;
  }
}

export function asApiError(error: unknown): ApiError {
  if (error instanceof ApiError) return error;
  return new ApiError(0, error instanceof Error ? error.message : String(error));
}

function url(path: string, query: Query = {}): URL {
  const result = new URL(location.origin + path);
  for (const [name, value] of Object.entries(query)) if (value) result.searchParams.set(name, value);
  return result;
}

/** Set by the session: gets a new token if it can, and says whether it did. */
export const renewal = { attempt: (): Promise<boolean> => Promise.resolve(false) };

/** A request whose token has expired is repeated with a new one. */
export async function send(path: string, options: Options = {}): Promise<Response> {
  const used = credentials.value;
  try {
    return await sendOnce(path, options);
  } catch (error) {
    const hasExpired = asApiError(error).status === 401 && options.token === undefined;
    if (hasExpired && (credentials.value !== used || (await renewal.attempt()))) return sendOnce(path, options);
    throw error;
  }
}

async function sendOnce(path: string, options: Options): Promise<Response> {
  const { body, signal, token = credentials.value?.token } = options;
  const headers: Record<string, string> = { Accept: options.accept ?? "application/json" };
  if (token) headers.Authorization = `Bearer ${token}`;
  if (body !== undefined) headers["Content-Type"] = options.contentType ?? "application/json";
  const fieldManager = options.method && "caravel-ui";
  const target = url(path, { pretty: "false", fieldManager, ...options.query });
  const init: RequestInit = {
    method: options.method,
    headers,
    body: body === undefined || typeof body === "string" ? body : JSON.stringify(body),
    cache: "no-store",
    redirect: "error",
    signal: AbortSignal.any([AbortSignal.timeout(TIMEOUT_MS), ...(signal ? [signal] : [])]),
  };
  // A browser aborts its requests whenever a network interface changes, so a read gets a second attempt.
  const response = await fetch(target, init)
    .catch((error: Error) => (options.method ? Promise.reject(error) : fetch(target, init)))
    .catch(() => {
      throw new ApiError(0, "The server cannot be reached.");
    });
  for (const [, text = ""] of (response.headers.get("Warning") ?? "").matchAll(/299 - "((?:[^"\\]|\\.)*)"/g)) {
    options.onWarning?.(text.replace(/\\(.)/g, "$1"));
  }
  if (response.ok) return response;
  const status = (await response.json().catch(() => null)) as { message?: unknown } | null;
  throw new ApiError(response.status, typeof status?.message === "string" ? status.message : `HTTP ${response.status}`);
}

export async function request<T>(path: string, options: Options = {}): Promise<T> {
  return (await (await send(path, options)).json()) as T;
}

/** A browser cannot set headers on a WebSocket, so the token goes as a subprotocol, which Kubernetes provides for. */
export function socket(path: string, query: Query, protocols: string[]): WebSocket {
  const target = url(path, query);
  target.protocol = target.protocol.replace("http", "ws");
  const token = credentials.value?.token;
  const bearer = token ? [`base64url.bearer.authorization.k8s.io.${base64url(new TextEncoder().encode(token))}`] : [];
  const result = new WebSocket(target, [...protocols, ...bearer]);
  result.binaryType = "arraybuffer";
  return result;
}

export function sleep(ms: number, signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const done = () => {
      clearTimeout(timer);
      signal.removeEventListener("abort", done);
      resolve();
    };
    const timer = setTimeout(done, signal.aborted ? 0 : ms);
    signal.addEventListener("abort", done);
  });
}
