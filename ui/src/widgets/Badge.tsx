import { type Tone, toneOf } from "../format";

export function Badge({ text, tone = toneOf(text) }: { text: string; tone?: Tone }) {
  return <span class={tone && `badge ${tone}`}>{text}</span>;
}
