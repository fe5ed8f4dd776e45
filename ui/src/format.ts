// Numbers, times and untrusted text as the UI shows them. Pure.

export type Unit = "cores" | "bytes" | "percent" | "";

const SUFFIXES: Record<string, number> = {
  ...{ n: 1e-9, u: 1e-6, m: 1e-3, "": 1, k: 1e3, M: 1e6, G: 1e9, T: 1e12, P: 1e15, E: 1e18 },
  ...{ Ki: 2 ** 10, Mi: 2 ** 20, Gi: 2 ** 30, Ti: 2 ** 40, Pi: 2 ** 50, Ei: 2 ** 60 },
};

/** A Kubernetes quantity; NaN if it is not one. */
export function quantity(text: string | undefined): number {
  const [, number, suffix = ""] = /^([+-]?[\d.]+(?:[eE][+-]?\d+)?)([a-zA-Z]*)$/.exec(text ?? "") ?? [];
  return Number(number) * (SUFFIXES[suffix] ?? NaN);
}

const short = (value: number) => String(Number(value >= 100 ? value.toFixed(0) : value.toPrecision(3)));

export function amount(value: number, unit: Unit): string {
  if (!Number.isFinite(value)) return "–";
  if (unit === "percent") return `${short(value)}%`;
  if (unit === "cores") return value > 0 && value < 1 ? `${short(value * 1000)}m` : short(value);
  if (unit === "") return short(value);
  const power = Math.min(5, Math.max(0, Math.floor(Math.log2(value) / 10)));
  return `${short(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

/** As kubectl shows an age. */
export function age(since: string | number | undefined, now: number): string {
  const seconds = Math.max(0, Math.floor((now - new Date(since ?? NaN).getTime()) / 1000));
  if (Number.isNaN(seconds)) return "";
  const [minutes, hours, days] = [Math.floor(seconds / 60), Math.floor(seconds / 3600), Math.floor(seconds / 86400)];
  const part = (count: number, unit: string) => (count ? `${count}${unit}` : "");
  if (minutes < 2) return `${seconds}s`;
  if (hours < 3) return `${minutes}m${minutes < 10 ? part(seconds % 60, "s") : ""}`;
  if (days < 2) return `${hours}h${hours < 8 ? part(minutes % 60, "m") : ""}`;
  return `${days}d${days < 8 ? part(hours % 24, "h") : ""}`;
}

export const clock = (ms: number): string => new Date(ms).toLocaleTimeString([], { hourCycle: "h23" });

export const count = (number: number, noun: string): string =>
  `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;

/* eslint-disable no-control-regex -- these are what is removed */
const ESCAPE_SEQUENCE = /\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\))/g;
const CONTROL = /[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g;
/* eslint-enable no-control-regex */

/** Drops terminal escape sequences, and marks characters that are invisible or reorder text. */
export const printable = (text: string): string => text.replace(ESCAPE_SEQUENCE, "").replace(CONTROL, "\ufffd");

/** Printable, and at most so many characters. */
export const clipped = (text: string, most = 253): string =>
  text.length > most ? `${printable(text.slice(0, most - 1))}…` : printable(text);

export function cellText(cell: unknown): string {
  if (cell === null || cell === undefined) return "";
  return printable(typeof cell === "string" ? cell : JSON.stringify(cell));
}

export type Tone = "good" | "warn" | "bad" | "";

/** The color of a status word. */
export function toneOf(status: string): Tone {
  if (/NotReady|Err|Fail|BackOff|OOM|Evicted|Lost|Unknown/.test(status)) return "bad";
  if (/Pending|Creating|Init|Terminating|Warning|Disabled|Gated|Released|Suspended/.test(status)) return "warn";
  return /^(Running|Ready|Active|Bound|Available|Complete|Completed|Succeeded)$/.test(status) ? "good" : "";
}
