// Who is signed in, and whether a server answers. A heartbeat notices a dead server and an expired token.

import { Store } from "../state/store";
import { asApiError, renewal, request, send } from "./client";
import { credentials, currentSignIn, followSignIn, setCredentials } from "./credentials";
import { finishSignIn, refreshToken } from "./oidc";

const HEARTBEAT_MS = 3000;
const HEARTBEAT_TIMEOUT_MS = 5000;
/** One slow answer is not an outage. */
const MISSED_HEARTBEATS = 2;
/** A browser opens one WebSocket at a time, so one that hangs holds up the others. */
const HANDSHAKE_MS = 15_000;
/** An OIDC token is refreshed so long before it expires. */
const REFRESH_AHEAD_MS = 20_000;

export type Session = { state: "starting" } | { state: "out"; why?: string } | { state: "in"; user: string };

export const session = new Store<Session>({ state: "starting" });
/** Why the cluster cannot be reached; null if it can. */
export const outage = new Store<string | null>(null);
/** The server's address, or through `caravel ui` the kubeconfig's cluster. */
export const clusterName = new Store(location.host);

/** Calls `forget` after a sign-out, and when another user signs in. A token that expires or is replaced is neither. */
export function whenUserLeaves(forget: () => void): void {
  let user: string | undefined;
  session.subscribe(() => {
    const now = session.value;
    if (now.state === "in" ? now.user !== user : !currentSignIn()) forget();
    if (now.state === "in") user = now.user;
  });
}

export async function startSession(): Promise<void> {
  renewal.attempt = refreshToken;
  credentials.subscribe(() => {
    // Signing out needs no server.
    if (!credentials.value) session.set({ state: "out" });
    void identify();
  });
  try {
    await finishSignIn();
    await followLink();
    await followSignIn();
    await identify();
  } catch (error) {
    session.set({ state: "out", why: asApiError(error).message });
  }
  addEventListener("hashchange", () => void followLink().catch(() => undefined));
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, outage.value ? 1000 : HEARTBEAT_MS));
    await followSignIn();
    if (session.value.state === "starting") await identify();
    else if (session.value.state === "in" && !document.hidden) await heartbeat();
  }
}

/** A link from `caravel ui` carries a key, or a ticket for one. Neither stays in the address bar. */
async function followLink(): Promise<void> {
  const [, kind, secret] = /^#(key|ticket)=([\w-]+)$/.exec(location.hash) ?? [];
  if (!secret || location.protocol !== "http:") return;
  location.replace("#/");
  const redeem = async () => (await request<{ key: string }>("/ui/ticket", { method: "POST", token: secret })).key;
  setCredentials({ token: kind === "key" ? secret : await redeem() });
}

async function identify(): Promise<void> {
  // A change of them asks again, and that answer counts.
  const used = credentials.value;
  try {
    const review = await request<{ status: { userInfo: { username: string } } }>(
      "/apis/authentication.k8s.io/v1/selfsubjectreviews",
      { method: "POST", body: { apiVersion: "authentication.k8s.io/v1", kind: "SelfSubjectReview" } },
    );
    if (location.protocol === "http:") {
      const cluster = await request<{ name: string }>("/ui/cluster").catch(() => undefined);
      if (cluster) clusterName.set(cluster.name);
    }
    if (credentials.value !== used) return;
    outage.set(null);
    session.set({ state: "in", user: review.status.userInfo.username });
  } catch (thrown) {
    const error = asApiError(thrown);
    if (credentials.value !== used) return;
    if (error.isTemporary) return outage.set(error.message);
    const refused = credentials.value && `The server refused the token; it may have expired (${error.message}).`;
    session.set({ state: "out", why: refused ?? undefined });
  }
}

function expiresSoon(): boolean {
  try {
    const claims = credentials.value?.token.split(".")[1]?.replace(/-/g, "+").replace(/_/g, "/") ?? "";
    return (JSON.parse(atob(claims)) as { exp: number }).exp * 1000 - Date.now() < REFRESH_AHEAD_MS;
  } catch {
    return false;
  }
}

let missed = 0;

async function heartbeat(): Promise<void> {
  if (expiresSoon()) await refreshToken().catch(() => false);
  const error = await send("/api", { signal: AbortSignal.timeout(HEARTBEAT_TIMEOUT_MS) }).then(
    () => undefined,
    asApiError,
  );
  if (error?.status === 401) return identify();
  missed = error?.isTemporary && error.status !== 429 ? missed + 1 : 0;
  if (missed === 0) outage.set(null);
  else if (error && missed >= MISSED_HEARTBEATS) outage.set(error.message);
}

/** Resolves when the socket closes. It is closed on `signal` and, if it can be resumed, in an outage: a dead machine closes nothing. */
export function untilClosed(
  socket: WebSocket,
  signal: AbortSignal,
  isResumable = true,
): Promise<{ opened: boolean; clean: boolean }> {
  return new Promise((resolve) => {
    let opened = false;
    const finish = (clean: boolean) => {
      unsubscribe();
      clearTimeout(timer);
      signal.removeEventListener("abort", close);
      socket.onmessage = socket.onclose = null;
      socket.close();
      resolve({ opened, clean });
    };
    const close = () => finish(false);
    const unsubscribe = outage.subscribe(() => (!opened || (isResumable && outage.value)) && close());
    const timer = setTimeout(() => opened || close(), isResumable ? HANDSHAKE_MS : 4 * HANDSHAKE_MS);
    signal.addEventListener("abort", close);
    socket.addEventListener("open", () => (opened = true));
    socket.onclose = (event) => finish(event.wasClean);
    if (signal.aborted) close();
  });
}
