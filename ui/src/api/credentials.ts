// The user's bearer token. It is kept for this tab only, and handed to the UI's other tabs on request.

import { Store } from "../state/store";

export interface Credentials {
  token: string;
  /** After an OIDC sign-in. */
  refresh?: { issuer: string; refreshToken: string };
}

const KEY = "caravel.credentials";
const HANDOVER_MS = 150;
const tabs = new BroadcastChannel(KEY);

export const credentials = new Store(JSON.parse(sessionStorage.getItem(KEY) ?? "null") as Credentials | null);

function keep(value: Credentials | null): void {
  sessionStorage.setItem(KEY, JSON.stringify(value));
  credentials.set(value);
}

/** Applies to every open tab: a refresh token can be used only once, and signing out means all of them. */
export function setCredentials(value: Credentials | null): void {
  keep(value);
  tabs.postMessage(value);
}

export async function askOtherTabs(): Promise<void> {
  tabs.postMessage("request");
  await new Promise((resolve) => setTimeout(resolve, HANDOVER_MS));
}

tabs.onmessage = ({ data }: MessageEvent<Credentials | "request" | null>) => {
  if (data === "request") {
    if (credentials.value) tabs.postMessage(credentials.value);
  } else if (data?.token !== credentials.value?.token) {
    keep(data);
  }
};

export function base64url(bytes: Uint8Array): string {
  return btoa(String.fromCharCode(...bytes))
    .replace(/\+/g, "-")
    .replace(/\//g, "_")
    .replace(/=+$/, "");
}
