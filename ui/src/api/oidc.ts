// OIDC sign-in: authorization code with PKCE. The server relays the token request, so this page talks to no other host.

import { asApiError, request } from "./client";
import { base64url, credentials, renewCredentials, setCredentials, type Tokens } from "./credentials";

export interface Provider {
  issuer: string;
  clientID: string;
  authorizationEndpoint: string;
  scopes: string[];
  promptConsent: boolean;
}

/** The server has not reached this provider yet. */
export type Unreachable = Pick<Provider, "issuer">;

interface Pending {
  issuer: string;
  state: string;
  codeVerifier: string;
  hash: string;
}

const KEY = "caravel.oidc";
/** In localStorage, so that it outlives the tab. */
const SIGNED_OUT = "caravel.signed-out";
/** A provider may issue tokens that the cluster keeps refusing. */
const MIN_REFRESH_MS = 5000;
let refreshed = 0;
const redirectURI = location.origin + location.pathname;
const random = () => base64url(crypto.getRandomValues(new Uint8Array(32)));

/** The provider's own session goes on, so the next sign-in asks it to authenticate again. */
export function signOut(): void {
  setCredentials(null);
  localStorage.setItem(SIGNED_OUT, "true");
}

export async function beginSignIn(provider: Provider): Promise<void> {
  const pending: Pending = { issuer: provider.issuer, state: random(), codeVerifier: random(), hash: location.hash };
  const challenge = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(pending.codeVerifier));
  const target = new URL(provider.authorizationEndpoint);
  if (target.protocol !== "https:") throw new Error("The provider's authorization endpoint does not use HTTPS.");
  const query = {
    response_type: "code",
    client_id: provider.clientID,
    redirect_uri: redirectURI,
    scope: provider.scopes.join(" "),
    state: pending.state,
    code_challenge: base64url(new Uint8Array(challenge)),
    code_challenge_method: "S256",
  };
  for (const [name, value] of Object.entries(query)) target.searchParams.set(name, value);
  const prompts = [localStorage.getItem(SIGNED_OUT) && "login", provider.promptConsent && "consent"].filter(Boolean);
  if (prompts.length > 0) target.searchParams.set("prompt", prompts.join(" "));
  sessionStorage.setItem(KEY, JSON.stringify(pending));
  location.assign(target);
}

/** Does nothing unless the provider has just redirected here. */
export async function finishSignIn(): Promise<void> {
  const query = new URLSearchParams(location.search);
  if (!query.has("state")) return;
  const pending = JSON.parse(sessionStorage.getItem(KEY) ?? "null") as Pending | null;
  sessionStorage.removeItem(KEY);
  history.replaceState(null, "", location.pathname + (pending?.hash ?? ""));
  if (pending?.state !== query.get("state")) throw new Error("This sign-in was not started here. Try again.");
  const code = query.get("code");
  if (!code) throw new Error(`The provider refused: ${query.get("error_description") ?? query.get("error")}`);
  setCredentials(await exchange(pending.issuer, { code, codeVerifier: pending.codeVerifier, redirectURI }));
  localStorage.removeItem(SIGNED_OUT);
}

/** Whether there is a new token. Throws if the provider cannot be reached. */
export async function refreshToken(): Promise<boolean> {
  const before = credentials.value;
  const refresh = before?.refresh;
  if (!refresh) return false;
  await navigator.locks.request(KEY, async () => {
    // Another request or tab may have been first.
    if (credentials.value !== before || Date.now() - refreshed < MIN_REFRESH_MS) return;
    try {
      renewCredentials(before, await exchange(refresh.issuer, { refreshToken: refresh.refreshToken }));
      refreshed = Date.now();
    } catch (error) {
      if (asApiError(error).isTemporary) throw error;
      if (credentials.value === before) credentials.set({ ...before, refresh: undefined });
    }
  });
  return credentials.value?.token !== before.token;
}

async function exchange(issuer: string, grant: Record<string, string>): Promise<Tokens> {
  const options = { method: "POST", body: { issuer, ...grant }, token: "" };
  const answer = await request<{ idToken: string; refreshToken?: string }>("/ui/oidc/token", options);
  const refreshToken = answer.refreshToken ?? grant.refreshToken;
  return { token: answer.idToken, refresh: refreshToken ? { issuer, refreshToken } : undefined };
}
