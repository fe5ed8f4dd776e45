// Cuts a log into lines, and merges the lines of several logs by time. Pure.

import { printable } from "../format";

export const MAX_LINES = 20_000;
const MAX_LINE_CHARS = 4096;

export interface LogLine {
  /** RFC 3339 in UTC with nine decimals, so that it sorts as text. */
  time: string;
  source: string;
  /** More about the source. */
  details?: string;
  text: string;
}

/** For one connection to a log with `timestamps=true`. */
export class LineReader {
  private readonly decoder = new TextDecoder();
  private rest = "";
  private time = "";

  constructor(private readonly source: string) {}

  /** Without `chunk`, the end of the log. */
  read(chunk?: ArrayBuffer): LogLine[] {
    const parts = (this.rest + this.decoder.decode(chunk, { stream: !!chunk })).split("\n");
    // One more than is shown, so that it is marked as cut.
    this.rest = chunk ? (parts.pop() ?? "").slice(0, MAX_LINE_CHARS + 1) : "";
    return parts.filter(Boolean).map((part) => {
      const [stamp = "", seconds, fraction = ""] = /^(\d{4}-\d\d-\d\dT[\d:]{8})(?:\.(\d{1,9}))?Z /.exec(part) ?? [];
      if (seconds) this.time = `${seconds}.${fraction.padEnd(9, "0")}Z`;
      const text = printable(part.slice(stamp.length, MAX_LINE_CHARS).replace(/\r$/, ""));
      return { time: this.time, source: this.source, text: part.length > MAX_LINE_CHARS ? `${text}…` : text };
    });
  }
}

export function merge(lines: LogLine[], more: LogLine[]): LogLine[] {
  return [...lines, ...more].sort((a, b) => (a.time < b.time ? -1 : Number(a.time > b.time))).slice(-MAX_LINES);
}

export const asText = (lines: LogLine[]): string => lines.map((it) => `${it.time} ${it.source} ${it.text}\n`).join("");

/** The text in pieces; every second one is a match of `wanted`, in any case. */
export function splitAt(text: string, wanted: string): string[] {
  return wanted ? text.split(new RegExp(`(${wanted.replace(/[^\w\s]/g, "\\$&")})`, "i")) : [text];
}
