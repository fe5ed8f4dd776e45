// Who is signed in, and whether a server answers. A heartbeat notices a dead server and an expired token.

import { Store } from "../store";
import { asApiError, request, send } from "./client";
import { askOtherTabs, credentials, setCredentials } from "./credentials";
import { finishSignIn, refreshToken } from "./oidc";

const HEARTBEAT_MS = 3000;
const HEARTBEAT_TIMEOUT_MS = 5000;
/** An OIDC token is refreshed so long before it expires. */
const REFRESH_AHEAD_MS = 20_000;

export type Session = { state: "starting" } | { state: "out"; why?: string } | { state: "in"; user: string };

export const session = new Store<Session>({ state: "starting" });
/** Why the cluster cannot be reached; null if it can. */
export const outage = new Store<string | null>(null);

export async function startSession(): Promise<void> {
  try {
    await finishSignIn();
    await followLink();
    if (!credentials.value) await askOtherTabs();
    await identify();
  } catch (error) {
    session.set({ state: "out", why: asApiError(error).message });
  }
  credentials.subscribe(() => void identify());
  addEventListener("hashchange", () => void followLink().catch(() => undefined));
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, outage.value ? 1000 : HEARTBEAT_MS));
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

async function identify(mayRefresh = true): Promise<void> {
  try {
    const review = await request<{ status: { userInfo: { username: string } } }>(
      "/apis/authentication.k8s.io/v1/selfsubjectreviews",
      { method: "POST", body: { apiVersion: "authentication.k8s.io/v1", kind: "SelfSubjectReview" } },
    );
    outage.set(null);
    session.set({ state: "in", user: review.status.userInfo.username });
  } catch (thrown) {
    const error = asApiError(thrown);
    if (error.isTemporary) return outage.set(error.message);
    // Once only: a provider may issue tokens that the cluster keeps refusing.
    if (mayRefresh && session.value.state !== "out" && expiresSoon() && (await refreshToken().catch(() => false))) {
      return identify(false);
    }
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

async function heartbeat(): Promise<void> {
  if (expiresSoon()) await refreshToken().catch(() => false);
  try {
    await send("/api", { signal: AbortSignal.timeout(HEARTBEAT_TIMEOUT_MS) });
    outage.set(null);
  } catch (thrown) {
    const error = asApiError(thrown);
    if (error.status === 401) await identify();
    else outage.set(error.isTemporary && error.status !== 429 ? error.message : null);
  }
}

/** Resolves when the socket closes. It is closed on `signal`, and in an outage: a dead machine closes nothing. */
export function untilClosed(socket: WebSocket, signal: AbortSignal): Promise<{ opened: boolean; clean: boolean }> {
  return new Promise((resolve) => {
    let opened = false;
    const finish = (clean: boolean) => {
      unsubscribe();
      signal.removeEventListener("abort", close);
      socket.onmessage = socket.onclose = null;
      socket.close();
      resolve({ opened, clean });
    };
    const close = () => finish(false);
    const unsubscribe = outage.subscribe(close);
    signal.addEventListener("abort", close);
    socket.addEventListener("open", () => (opened = true));
    socket.onclose = (event) => finish(event.wasClean);
    if (signal.aborted) close();
  });
}
