// The user's bearer token. Each tab keeps its own copy, and hands it to the UI's other tabs.
//
// A sign-in has a random ID, in a cookie that only pages below /ui/ see. The ID grants nothing at the server. A copy counts
// only while the cookie has its ID, so a tab that missed a sign-out cannot undo it. The tabs' channel is named after the ID,
// so other pages of the origin cannot find it.

import { Store } from "../state/store";

export interface Tokens {
  token: string;
  /** After an OIDC sign-in. */
  refresh?: { issuer: string; refreshToken: string };
}

export interface Credentials extends Tokens {
  signIn: string;
  /** How often the tokens were refreshed. Of two copies, the later one counts. */
  renewals: number;
}

const KEY = "caravel.credentials";
/** A host's cookies are shared by all its ports. */
const COOKIE = `caravel-sign-in-${location.port}`;
const HANDOVER_MS = 150;

export const currentSignIn = () => new RegExp(`(?:^|; )${COOKIE}=([\\w-]+)`).exec(document.cookie)?.[1];
const ifCurrent = (value: Credentials | null) => (value?.signIn && value.signIn === currentSignIn() ? value : null);

export const credentials = new Store(
  ifCurrent(JSON.parse(sessionStorage.getItem(KEY) ?? "null") as Credentials | null),
);

/** Any page of the origin can use this channel, so its messages are empty. They say that the cookie has changed. */
const changes = new BroadcastChannel(COOKIE);
let tabs: BroadcastChannel | undefined;

function keep(value: Credentials | null): void {
  sessionStorage.setItem(KEY, JSON.stringify(value));
  credentials.set(value);
}

function receive({ data }: MessageEvent<Credentials | "request">): void {
  const own = ifCurrent(credentials.value);
  if (data === "request") {
    if (own) tabs?.postMessage(own);
  } else if (ifCurrent(data) && data.renewals > (own?.renewals ?? -1)) {
    keep(data);
  }
}

/** Brings this tab in line with the cookie: it gets the credentials of the current sign-in from another tab, or has none. */
export async function followSignIn(): Promise<void> {
  const signIn = currentSignIn();
  if (tabs?.name !== signIn) {
    tabs?.close();
    tabs = signIn ? new BroadcastChannel(signIn) : undefined;
    tabs?.addEventListener("message", receive);
  }
  tabs?.postMessage("request");
  if (tabs && !ifCurrent(credentials.value)) await new Promise((resolve) => setTimeout(resolve, HANDOVER_MS));
  if (!ifCurrent(credentials.value)) keep(null);
}

changes.onmessage = followSignIn;
// The browser may restore a page from memory, with the credentials that it had when it was left.
addEventListener("pageshow", ({ persisted }) => persisted && void followSignIn());

/** Signs in, or with null signs out, in every tab. */
export function setCredentials(tokens: Tokens | null): void {
  const signIn = base64url(crypto.getRandomValues(new Uint8Array(24)));
  document.cookie = `${COOKIE}=${tokens ? signIn : "; max-age=0"}; path=/ui/; samesite=lax`;
  if (tokens && currentSignIn() !== signIn) throw new Error("Allow this site's cookies in the browser to sign in.");
  keep(tokens && { ...tokens, signIn, renewals: 0 });
  void followSignIn();
  changes.postMessage(null);
}

/** Applies to every tab, since a refresh token can be used only once. It does nothing after a sign-out. */
export function renewCredentials(before: Credentials, tokens: Tokens): void {
  if (!ifCurrent(before)) return;
  keep({ ...tokens, signIn: before.signIn, renewals: before.renewals + 1 });
  tabs?.postMessage(credentials.value);
}

export function base64url(bytes: Uint8Array): string {
  return btoa(String.fromCharCode(...bytes))
    .replace(/\+/g, "-")
    .replace(/\//g, "_")
    .replace(/=+$/, "");
}
